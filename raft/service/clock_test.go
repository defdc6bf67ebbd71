package service

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// purgesAfter lets the clock advance in steps, with a round of the leader after each, and reports
// whether the volume is gone.
func (w *world) purgesAfter(vol *metapb.Volume, step time.Duration, steps int) bool {
	for range steps {
		w.clock.pass(step)
		w.service.leader.ReclaimRound(w.t.Context(), 1)
	}
	return w.service.store.view().Volume(query.ID(vol.GetId())) == nil
}

func TestDeletedVolumeLastsItsPeriodWhateverTheClockDoes(t *testing.T) {
	t.Parallel()
	const month, step = 30 * day, 10 * time.Minute
	for name, jumps := range map[string][2]time.Duration{ // before and after the deletion
		"ahead": {0, month}, "deleted while ahead": {month, -month}, "deleted while behind": {-month, month}, "behind": {0, -month},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.DeleteRetention = new(time.Hour) })
			w.register("n1", disk(1, 100*gib))
			vol := w.create("db", gib)
			w.clock.pass(jumps[0])
			testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}))
			if w.purgesAfter(vol, jumps[1], 1) || w.purgesAfter(vol, step, 4) {
				t.Error("it was purged early")
			}
			if !w.purgesAfter(vol, step, 3) {
				t.Error("it is not purged")
			}
		})
	}
}

func TestClockSkewIsReported(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 2)
	report := func(sentAt int64) {
		testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n2", SentAt: sentAt}))
	}
	for skew, says := range map[time.Duration]string{8 * time.Hour: "8h0m0s ahead of", -30 * day: "30d behind"} {
		report(w.clock.Now().Add(skew).UnixNano())
		tells(t, w.wantCauses("ClockSkew 0/0")[0], 0, "node n2", says)
	}
	for _, sentAt := range []int64{0, w.clock.Now().Add(-time.Minute).UnixNano()} { // no time, and a slow call
		report(sentAt)
		w.wantCauses()
	}
}
