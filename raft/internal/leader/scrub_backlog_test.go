package leader

import (
	"maps"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const week = 7 * 24 * time.Hour

// The modelled disk scrubs at the advised rate, within its limits. All volumes are due at once.
func TestScrubsFollowTheirDeadline(t *testing.T) {
	const tib, gentle, round = 1 << 40, 10 << 20, 10 * time.Minute
	for name, c := range map[string]struct {
		size, limit int64 // of each of 25 volumes; of the disk, per second
		fastest     int64
		within      time.Duration // 0: it misses the deadline
	}{
		"little data stays gentle": {tib / 10, 1 << 30, gentle, week / 2},
		"200 GiB and 24 snapshots": {tib / 5, 1 << 30, 18 << 20, week * 5 / 8},
		"2 TiB and 24 snapshots":   {2 * tib, 1 << 30, 180 << 20, week * 7 / 8},
		"the margin suffices":      {2 * tib, 100 << 20, 100 << 20, week},
		"too slow":                 {2 * tib, 50 << 20, 50 << 20, 0},
	} {
		t.Run(name, func(t *testing.T) {
			var b scrubBacklog
			var took, warned time.Duration
			began := time.Unix(1, 0)
			for done := int64(0); done < 25*c.size; took += round {
				var jobs []scrubJob
				for n := done / c.size; n < 25; n++ {
					jobs = append(jobs, scrubJob{
						volume: block.VolumeID{UUID: block.UUID{byte(n)}}, disks: []string{"d"},
						left: min((n+1)*c.size-done, c.size), running: len(jobs) == 0, deadline: began.Add(week),
					})
				}
				b.measure(began.Add(took), jobs, func(j scrubJob) bool { return int64(j.volume.UUID[0]) < done/c.size })
				b.update(began.Add(took), jobs, week/2)
				f := b.forecast.Load()
				if len(f.late) > 0 && warned == 0 {
					warned = took
				}
				speed := min(max(f.rates["d"], gentle), c.limit)
				if done += speed * int64(round.Seconds()); speed > c.fastest {
					t.Fatalf("after %v it scrubs %d MiB/s", took, speed>>20)
				}
			}
			if c.within == 0 && warned != speedSample || c.within > 0 && (warned > 0 || took > c.within) {
				t.Errorf("the scrubs took %v, with a warning after %v", took, warned)
			}
		})
	}
}

func TestAScrubHurriesForTheDiskThatWaitsForIt(t *testing.T) {
	var b scrubBacklog
	now := time.Unix(1, 0)
	end := now.Add(2 * time.Second)
	b.update(now, []scrubJob{
		{disks: []string{"a", "b"}, left: 1, running: true, deadline: end},
		{disks: []string{"b", "c"}, left: 1, deadline: end},
		{disks: []string{"c"}, left: 99, deadline: end},
		{disks: []string{"d"}, left: 99},
	}, time.Second)
	if got, want := b.forecast.Load().rates, (map[string]int64{"a": 100, "b": 100, "c": 100, "d": 0}); !maps.Equal(got, want) {
		t.Errorf("the rates are %v, want %v", got, want)
	}
}

func TestOverdueScrubsGetAFiniteRateAndAWarning(t *testing.T) {
	const horizon = int64(week / 8 / time.Second)
	var b scrubBacklog
	now := time.Unix(1, 0)
	jobs := []scrubJob{
		{disks: []string{"stuck"}, left: 1000 * horizon, running: true, deadline: now.Add(-week)},
		{disks: []string{"empty"}, deadline: now.Add(-week)},
		{disks: []string{"close"}, left: 10 * horizon, deadline: now.Add(speedSample + week/2 + time.Second)},
	}
	for i := range jobs {
		jobs[i].volume.UUID[0] = byte(i)
	}
	b.update(now, jobs, week/2)
	b.measure(now.Add(speedSample), jobs, func(scrubJob) bool { return false })
	b.update(now.Add(speedSample), jobs, week/2)
	f := b.forecast.Load()
	if want := (map[string]int64{"stuck": 1000, "empty": 0, "close": 10}); !maps.Equal(f.rates, want) {
		t.Errorf("the rates are %v, want %v", f.rates, want)
	}
	if len(f.late) != 1 || f.late["stuck"].Bytes == 0 {
		t.Errorf("the late disks are %v", f.late)
	}
}
