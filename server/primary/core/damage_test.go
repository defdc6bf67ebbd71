package core

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// The result of a scrub repeats events, so none may still wait for its batch.
func TestFindingsPrecedeTheEndOfAScrub(t *testing.T) {
	g := block.Geometry{ExtentSize: RepairStep}
	m := &handled{t: t, version: 1, c: New(g, Map{
		Generation: 2, Scrub: Scrub{ID: 1}, ExtentGroups: []ExtentGroup{{0, []block.DiskID{numbered(1)}}},
		Volume:   VolumeInfo{Size: 2 * RepairStep, WantedSize: 2 * RepairStep, Replicas: 1, Version: 1, Checksums: true},
		Replicas: []ReplicaRecord{{Disk: numbered(1), In: true, Incarnation: present, Admitted: 1}},
	}, 0, Map{})}
	reports, done := 0, false
	m.hold = func(a Action) bool {
		switch a := a.(type) {
		case Check:
			m.c.Checked(a, CheckResult{Findings: []Finding{{Type: EventBlocksUnverified, Blocks: 1}}})
			return true
		case Report:
			if a.Event.Type == EventBlocksUnverified && !done {
				reports++
			}
		case ReportScrub:
			done = done || a.Scrub.Done
		}
		return false
	}
	m.pump()
	m.tick(10)
	if !done || reports != 2 {
		t.Errorf("done %t, after %d of 2 events", done, reports)
	}
}
