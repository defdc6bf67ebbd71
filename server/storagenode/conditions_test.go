package storagenode

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

// In a storm of resyncs, the report must keep the problems that need an operator.
func TestResyncsAreOmittedFirst(t *testing.T) {
	var volumes []core.VolumeStatus
	c := conditionTracker{
		disks: func() []replica.Report { return nil }, volumes: func() []core.VolumeStatus { return volumes },
		problems: map[block.VolumeID]volumeProblem{},
	}
	for i := range maxConditions + 5 {
		v := core.VolumeStatus{ID: block.VolumeID{UUID: block.UUID{byte(i)}}, Name: "v", Problem: "It resyncs.", Degraded: true}
		v.Replicas = []core.ReplicaStatus{{State: core.StateIn}, {State: core.StateResyncing, Left: 7}}
		volumes, c.problems[v.ID] = append(volumes, v), volumeProblem{first: time.Now().Add(-debounce)}
	}
	volumes[maxConditions+4].Problem, volumes[maxConditions+4].Replicas = "Its resync failed.", nil
	list := c.current()
	if list[0].Problem != "Its resync failed." || list[0].ResyncLeft != nil || list[1].GetResyncLeft() != 7 {
		t.Errorf("the report begins with %v", list[:2])
	}
	if rest := list[maxConditions]; rest.Severity != metapb.Condition_WARNING || !strings.Contains(rest.Problem, "5 more") {
		t.Errorf("it ends with %v", rest)
	}
}

func TestConditionTracker(t *testing.T) {
	disks := []replica.Report{
		{ID: block.DiskID{UUID: block.UUID{1}}, Path: "/fine", Online: true},
		{ID: block.DiskID{UUID: block.UUID{2}}, Path: "/failed", Problem: "in the disk's own state"},
		{Path: "/never", Problem: "input/output error \xff" + strings.Repeat("x", 2*process.MaxText)},
		{ID: block.DiskID{UUID: block.UUID{3}}, Path: "/old", Online: true, Unknown: make([]block.VolumeID, 7)},
	}
	volumes := []core.VolumeStatus{{Name: "fine"}, {ID: block.VolumeID{UUID: block.UUID{4}}, Name: "stuck", Problem: "Writes wait.", Remedy: "Add disks."}}
	c := conditionTracker{disks: func() []replica.Report { return disks }, volumes: func() []core.VolumeStatus { return volumes }}
	texts := func(list []*metapb.Condition) (all []string) {
		for _, x := range list {
			all = append(all, x.Object+": "+x.Problem+" "+x.Remedy)
			if len(x.Problem) > process.MaxText {
				t.Errorf("%s: %d bytes", x.Object, len(x.Problem))
			}
		}
		return all
	}
	first := texts(c.current())
	if len(first) != 2 || !strings.Contains(first[0], "disk /never: ") || !strings.Contains(first[1], "7 volumes on /old") {
		t.Fatalf("at first: %q", first)
	}
	passed := func(d time.Duration) {
		w := c.problems[volumes[1].ID]
		w.first, w.last = w.first.Add(-d), w.last.Add(-d)
		c.problems[volumes[1].ID] = w
	}
	passed(debounce)
	if later := texts(c.current()); len(later) != 3 || later[2] != "volume stuck: Writes wait. Add disks." {
		t.Errorf("later: %q", later)
	}
	volumes[1].Problem = "" // briefly, while blocked requests are retried
	passed(debounce / 2)
	if moment := texts(c.current()); len(moment) != 3 {
		t.Errorf("for a moment: %q", moment)
	}
	passed(debounce / 2)
	if after := texts(c.current()); len(after) != 2 || len(c.problems) != 0 {
		t.Errorf("after: %q", after)
	}
	volumes[0].Problem, volumes[0].Degraded = "A copy catches up.", true
	c.current()
	w := c.problems[volumes[0].ID]
	w.first = w.first.Add(-debounce)
	c.problems[volumes[0].ID] = w
	if list := c.current(); len(list) != 3 || list[2].GetSeverity() != metapb.Condition_WARNING {
		t.Errorf("while a copy catches up: %v", list)
	}
	volumes[0].Problem, volumes[0].Degraded = "", false
	if list := c.current(); len(list) != 2 {
		t.Errorf("when it counts: %v", list)
	}
	for range 2 * maxConditions {
		disks = append(disks, disks[2])
	}
	if many := c.current(); len(many) != maxConditions+1 {
		t.Errorf("%d complaints", len(many))
	}
}
