package diagnosis

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDisksThatHaveNotRejoinedAreNotCalledFailed(t *testing.T) {
	var disks []*metapb.Disk
	for n := range byte(similarCauses + 1) {
		disks = append(disks, statetest.Disk(n+1))
	}
	in := inputOf(t, disks...)
	recovered, err := metadata.NewEpoch(in.View, metadata.Epoch{Number: 1, Keep: []string{"n2"}})
	testkit.Check(t, err)
	in.View = recovered
	for i, disk := range disks {
		disks[i] = query.Disk(recovered, disk.GetId())
	}
	d := newDiagnoser(in)
	d.diskConditions(disks)
	causes := d.result()
	if len(causes) != 1 || strings.Contains(causes[0].GetProblem(), "failed") || !strings.Contains(causes[0].GetNextStep(), "--join") {
		t.Errorf("the causes are %v", causes)
	}
}

// Released servers have stored these problems.
func TestStoredProblemsIdentifyAwaitedDisks(t *testing.T) {
	for problem, want := range map[string]bool{
		`node "n1" has not joined metadata epoch 1`:     true,
		"no server has reported it in metadata epoch 1": true,
		`node "n1" started without it`:                  false,
	} {
		if got := awaited(&metapb.Disk{Problem: problem}); got != want {
			t.Errorf("%s: awaited is %v", problem, got)
		}
	}
}
