package diagnosis

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
)

func TestUnfinishedUpgradeExplainsWhyNothingMoves(t *testing.T) {
	for level, want := range map[uint32]bool{metadata.LevelReplacement - 1: true, metadata.LevelReplacement: false} {
		state := statetest.New(t, level)
		state.AddNode("n1")
		in := &Input{View: state.View(), Plan: &leader.Plan{}}
		if moving, progress := in.movesFrom("n1"); moving || strings.Contains(progress, "older servers") != want {
			t.Errorf("at level %d: moving %t, progress %q", level, moving, progress)
		}
	}
}

func TestNeededDuringADemotion(t *testing.T) {
	q := Quorum{Electors: parseElectors("A1 B2 C3"), Voting: []string{"a", "b"}}
	for node, want := range map[string]bool{"a": false, "b": false, "c": true} {
		if got := q.survives(node, func(name string) bool { return name != node }); got != want {
			t.Errorf("the quorum survives without %s: %t", node, got)
		}
	}
}
