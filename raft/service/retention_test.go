package service

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// clonedWorld has the volumes db and clone, and a retention period.
func clonedWorld(t *testing.T, period time.Duration) *world {
	w, p := filled(t, func(config *Config) { config.DeleteRetention = &period })
	w.clock.pass(time.Millisecond)
	created := w.creating(t.Context(), &metapb.CutVolumeRequest{Source: byName("db"), Volume: &metapb.CreateVolumeRequest{Name: "clone"}})
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	testkit.Check(t, (<-created).err)
	return w
}

func TestRetentionOfClones(t *testing.T) {
	t.Parallel()
	const hour, week = time.Hour, 7 * 24 * time.Hour
	for name, c := range map[string]struct {
		deleted           []string // the last one counts
		period, age, want time.Duration
	}{
		"no clone":      {[]string{"db"}, week, hour, week},
		"young":         {[]string{"clone"}, week, 23 * hour, 23 * hour},
		"old":           {[]string{"clone"}, week, 25 * hour, week},
		"the only copy": {[]string{"db", "clone"}, week, hour, week},
		"short period":  {[]string{"clone"}, hour, 2 * hour, hour},
		"no period":     {[]string{"clone"}, 0, hour, 0},
	} {
		t.Run(name, func(t *testing.T) {
			w := clonedWorld(t, c.period)
			w.clock.pass(c.age)
			var d *metapb.Deletion
			for _, volume := range c.deleted {
				d = testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName(volume)})).Deletion
			}
			if got := time.Duration(d.GetPurgeAt() - d.GetDeletedAt()).Round(hour); got != c.want || (d == nil) != (c.want == 0) {
				t.Errorf("it is kept for %v (%v), want %v", got, d, c.want)
			}
		})
	}
}

// As when a namespace is deleted soon after a restore into a new claim.
func TestCloneStaysWithItsDeletedOriginal(t *testing.T) {
	t.Parallel()
	w := clonedWorld(t, 24*time.Hour)
	id := query.ID(w.volume("clone").Volume.Id)
	w.clock.pass(time.Hour)
	for _, step := range []struct {
		deleted string
		kept    time.Duration
	}{{"clone", time.Hour}, {"db", 24 * time.Hour}} {
		testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName(step.deleted)}))
		v, end := w.service.store.view(), w.clock.Now().Add(step.kept)
		for _, after := range []time.Duration{-time.Minute, time.Minute} {
			if got := space.Expired(v, v.Volume(id), end.Add(after).UnixNano()); got != (after > 0) {
				t.Errorf("%v after the deletion of %s: expired is %t", step.kept+after, step.deleted, got)
			}
		}
	}
}
