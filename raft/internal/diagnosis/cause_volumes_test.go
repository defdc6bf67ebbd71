package diagnosis

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestAffectedVolumes(t *testing.T) {
	db := &metapb.Volume{Id: "1", Name: "pvc-1", Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}}
	snapshot := func(name string, by metapb.ScheduleKind) *metapb.Volume {
		return &metapb.Volume{Id: name, Name: name, Snapshot: true, Source: &metapb.Source{VolumeId: db.Id}, Schedules: &metapb.Schedules{MadeBy: by}}
	}
	base, hourly := snapshot("base", metapb.ScheduleKind_SCHEDULE_BACKUP), snapshot("hourly", metapb.ScheduleKind_SCHEDULE_SNAPSHOT)
	deleted := &metapb.Volume{Id: "2", Name: "pvc-0.deleted-2", Claim: db.Claim, Deletion: &metapb.Deletion{}}
	for want, volumes := range map[string]map[*metapb.Volume]bool{
		"2 1 0 [pvc-1 hourly] map[pvc-1:shop/orders]": {db: false, base: false, hourly: false},
		"1 0 1 [pvc-1] map[pvc-1:shop/orders]":        {db: true, base: true},
		"2 1 1 [base pvc-1] map[pvc-1:shop/orders]":   {db: false, base: true},
		"1 1 0 [base] map[]":                          {base: false},
		"1 0 1 [pvc-0.deleted-2] map[]":               {deleted: true},
	} {
		c := (&cause{kind: nodeDown, volumes: volumes}).export()
		if got := fmt.Sprint(c.Volumes, c.Snapshots, c.BlockedVolumes, c.Examples, c.Claims); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}

	d := newDiagnoser(inputOf(t))
	for _, vol := range []*metapb.Volume{db, base} {
		d.ofVolumes(volumeDamaged, "").includes(vol, false, func() *metapb.Condition { return d.damageCondition(vol) })
	}
	if c := d.result()[0]; c.Volumes != 2 || !strings.Contains(c.Problem, "For example, volume shop/orders (pvc-1): ") {
		t.Errorf("damage is reported as %v", c)
	}
}
