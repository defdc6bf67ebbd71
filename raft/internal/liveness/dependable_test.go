package liveness

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDependable(t *testing.T) {
	state := statetest.New(t)
	state.AddNode("n1")
	state.AddNode("n2", statetest.Disk(1))
	tracker := NewTracker("n1", time.Minute, time.Now)
	expect := func(when string, want bool) {
		t.Helper()
		if v := state.View(); tracker.Dependable(v, v.Disks()[0]) != want {
			t.Errorf("%s, the disk is dependable: %t", when, !want)
		}
	}
	tracker.BeginTerm(state.View(), 1)
	expect("after an election", false)
	tracker.Heard(state.View(), "n2", state.View().Disks())
	expect("after a heartbeat", true)
	readmit := &metapb.ReadmitNode{Name: "n2", Process: state.View().Node("n2").GetProcess()}
	state.Commit(&metapb.Command{Kind: &metapb.Command_ReadmitNode{ReadmitNode: readmit}})
	expect("during a readmission", false)
}
