package core

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// holdSteps leaves the turns of steps, and their calls, to the test.
func (m *handled) holdSteps() {
	m.hold = func(a Action) bool {
		switch a.(type) {
		case AskTurn, Check, RepairRange:
			return true
		}
		return false
	}
}

// admitAll permits steps until the core asks for no more. It returns their work and their calls.
func (m *handled) admitAll(window int) (work Work, calls []Action) {
	for ; len(m.held) > 0; m.held = m.held[1:] {
		if a, ok := m.held[0].(AskTurn); ok {
			work, a.Window = a.Turn().Work, window
			m.c.TurnCame(a, true)
			m.pump()
		} else {
			calls = append(calls, m.held[0])
		}
	}
	return work, calls
}

func TestMigrationTakesItsStreamAndFillsItsWindow(t *testing.T) {
	for name, c := range map[string]struct {
		lost, last, snapshot bool
		want                 Work
	}{
		"drain":                 {want: WorkMove},
		"drain of a snapshot":   {snapshot: true, want: WorkMove},
		"rebuild":               {lost: true, want: WorkRebuild},
		"rebuild of a snapshot": {lost: true, snapshot: true, want: WorkSnapshotRebuild},
		"its last replica":      {lost: true, last: true, snapshot: true, want: WorkRebuild},
	} {
		t.Run(name, func(t *testing.T) {
			m := byHand(t, moveOf(3, 4, 0), []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
			m.replace = func() (ExtentGroup, error) {
				return ExtentGroup{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil
			}
			m.down[2], m.down[3], m.c.info.Snapshot = c.last, c.lost, c.snapshot
			m.holdSteps()
			m.pump()
			m.tick(50)
			if work, calls := m.admitAll(8); work != c.want || len(calls) != 9 {
				t.Errorf("%d steps of work %d, want 9 of %d", len(calls), work, c.want)
			}
		})
	}
}

func TestScrubStepsOverlapAndCountInOrder(t *testing.T) {
	for unchecked, want := range map[bool]int{false: 9, true: 1} {
		g := block.Geometry{ExtentSize: RepairStep}
		m := &handled{t: t, version: 1, c: New(g, Map{
			Generation: 2, Scrub: Scrub{ID: 1}, ExtentGroups: []ExtentGroup{{0, []block.DiskID{numbered(1)}}},
			Volume:   VolumeInfo{Size: g.GroupSize(), WantedSize: g.GroupSize(), Replicas: 1, Version: 1, Checksums: true, Unchecked: unchecked},
			Replicas: []ReplicaRecord{{Disk: numbered(1), In: true, Incarnation: present, Admitted: 1}},
		}, 0, Map{})}
		m.c.CheckInvariants(func(err error) { t.Fatal(err) })
		m.holdSteps()
		m.pump()
		m.tick(10)
		work, calls := m.admitAll(8)
		if work != WorkScrub || len(calls) != want {
			t.Fatalf("unchecked %t: %d steps of work %d, want %d", unchecked, len(calls), work, want)
		}
		s := &m.c.scrub.current
		for i := want - 1; i >= 0; i-- {
			if s.Offset != 0 {
				t.Fatalf("the offset is %d before the first step has ended", s.Offset)
			}
			m.c.Checked(calls[i].(Check), CheckResult{Checked: 1})
			m.pump()
		}
		if s.Offset != int64(want)*RepairStep || s.Checked != int64(want) || s.Partial {
			t.Errorf("after %d steps: %+v", want, s)
		}
	}
}
