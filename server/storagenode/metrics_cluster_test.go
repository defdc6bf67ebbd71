package storagenode

import (
	"maps"
	"testing"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRestorabilityMetrics(t *testing.T) {
	const restorable, last, verified = "gabion_volume_restorable", "gabion_volume_last_backup_timestamp_seconds", "gabion_volume_backup_verified_timestamp_seconds"
	type values = map[string]float64
	for _, row := range []struct {
		r    *metapb.Restorability
		want values
	}{
		{nil, nil},
		{&metapb.Restorability{State: metapb.Restorability_LOST, Problem: "lost"}, nil},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_AWAITS_FIRST}, nil},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_CHECKING, BackupId: "b", TakenAt: 7e9}, values{last: 7}},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_RESTORABLE, BackupId: "b", TakenAt: 7e9, VerifiedAt: 5e9}, values{restorable: 1, last: 7, verified: 5}},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_RESTORABLE, BackupId: "b", TakenAt: 7e9, Problem: "a newer one is lost"}, values{restorable: 0, last: 7}},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_LOST, Problem: "lost"}, values{restorable: 0, last: 0}},
		{&metapb.Restorability{Wanted: true, State: metapb.Restorability_NO_BACKUP, Problem: "none"}, values{restorable: 0}},
	} {
		if got := scrape(t, func(m process.Scrape) { restorabilityMetrics(m, "v", row.r) }); !maps.Equal(got, row.want) {
			t.Errorf("%v: got %v, want %v", row.r, got, row.want)
		}
	}
}
