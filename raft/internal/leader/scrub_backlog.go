package leader

import (
	"cmp"
	"math"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// fullSpeed is a scrub rate that no disk reaches.
	fullSpeed = 1 << 50
	// speedSample is the time of scrubbing over which a disk's speed is measured.
	speedSample = time.Hour
)

// LateScrubs describes a disk whose due scrubs will miss a deadline.
type LateScrubs struct {
	Bytes int64 // left to verify
	Speed int64 // measured, in bytes per second; positive
}

// scrubJob is a scrub that runs, or waits only for its disks.
type scrubJob struct {
	volume block.VolumeID
	id     uint64 // that the scrub has or will get
	disks  []string
	left   int64 // bytes, counted once for all replicas

	running, manual bool
	deadline        time.Time // zero: none
}

// scrubForecast is the immutable result of one update, by disk id.
type scrubForecast struct {
	rates map[string]int64
	late  map[string]LateScrubs
}

// scrubBacklog derives from each disk's scrubs how fast they must run, and whether they do. See
// "Deadlines" in DESIGN.md. Only forecast is safe for concurrent use.
type scrubBacklog struct {
	at       time.Time // of the last update
	jobs     []scrubJob
	disks    map[string]*diskBacklog
	forecast atomic.Pointer[scrubForecast]
}

// diskBacklog sums up the jobs of one disk. Rates are in bytes per second.
type diskBacklog struct {
	bytes   int64
	wanted  float64 // the rate that meets every deadline with the margin
	needed  float64 // the rate that just meets every deadline, and ends overdue scrubs in an interval
	running bool
	meter   scrubMeter
}

// scrubMeter measures the speed of a disk while it scrubs.
type scrubMeter struct {
	took        time.Duration
	bytes       int64
	leastNeeded float64
	// limit is the speed in the last sample, if that was too low throughout, and otherwise 0. A disk
	// that was fast enough may have rested, so its speed says nothing about its limit.
	limit float64
}

func (m *scrubMeter) pass(took time.Duration, needed float64) {
	if m.took == 0 || needed < m.leastNeeded {
		m.leastNeeded = needed
	}
	if m.took += took; m.took < speedSample {
		return
	}
	speed := max(float64(m.bytes)/m.took.Seconds(), 1)
	if speed >= m.leastNeeded {
		speed = 0
	}
	*m = scrubMeter{limit: speed}
}

func (b *scrubBacklog) reset() {
	b.jobs, b.disks = nil, nil
	b.forecast.Store(nil)
}

// fresh reports whether an update can wait. It visits every job, so a long backlog gets fewer.
func (b *scrubBacklog) fresh(now time.Time) bool {
	const jobsPerSecond = 1000
	return now.Sub(b.at) < time.Duration(len(b.jobs)/jobsPerSecond)*time.Second
}

// measure accounts for the progress between the last update and the given jobs.
func (b *scrubBacklog) measure(now time.Time, jobs []scrubJob, finished func(scrubJob) bool) {
	left := make(map[block.VolumeID]int64, len(jobs))
	for _, j := range jobs {
		left[j.volume] = j.left
	}
	for _, j := range b.jobs {
		var done int64
		if finished(j) {
			done = j.left
		} else if rest, ok := left[j.volume]; ok && j.running {
			done = max(j.left-rest, 0)
		}
		for _, id := range j.disks {
			b.disks[id].meter.bytes += done
		}
	}
	for _, d := range b.disks {
		if d.running {
			d.meter.pass(now.Sub(b.at), d.needed)
		}
	}
}

// update replaces the jobs, which are in the order that they will run in. Each should end a margin
// before its deadline.
func (b *scrubBacklog) update(now time.Time, jobs []scrubJob, margin time.Duration) {
	disks := map[string]*diskBacklog{}
	for _, j := range jobs {
		for _, id := range j.disks {
			if disks[id] == nil {
				disks[id] = new(diskBacklog)
				if old := b.disks[id]; old != nil {
					disks[id].meter = old.meter
				}
			}
			disks[id].add(j, now, margin)
		}
	}
	b.at, b.jobs, b.disks = now, jobs, disks
	b.forecast.Store(&scrubForecast{b.rates(), b.late()})
}

func (d *diskBacklog) add(j scrubJob, now time.Time, margin time.Duration) {
	d.bytes, d.running = d.bytes+j.left, d.running || j.running
	if j.deadline.IsZero() {
		return
	}
	rate := func(within time.Duration) float64 { return float64(d.bytes) / max(within, 1).Seconds() }
	remaining := max(j.deadline.Sub(now), 0)
	needed := rate(cmp.Or(remaining, 2*margin))
	// Once the margin is used up, the rate stays in proportion to the backlog.
	d.needed, d.wanted = max(d.needed, needed), max(d.wanted, 2*needed, rate(max(remaining-margin, margin/4)))
}

// rates gives all disks of a job the rate of the most pressed one, which has to wait for the others.
func (b *scrubBacklog) rates() map[string]int64 {
	rates := map[string]int64{}
	raise := func(j scrubJob, rate int64) {
		for _, id := range j.disks {
			rates[id] = max(rates[id], rate)
		}
	}
	for _, j := range b.jobs {
		for _, id := range j.disks {
			raise(j, int64(math.Ceil(min(b.disks[id].wanted, fullSpeed))))
		}
	}
	for _, j := range b.jobs { // a primary asks about only one disk of its scrub
		if j.manual {
			raise(j, fullSpeed)
		} else if j.running {
			for _, id := range j.disks {
				raise(j, rates[id])
			}
		}
	}
	return rates
}

func (b *scrubBacklog) late() map[string]LateScrubs {
	late := map[string]LateScrubs{}
	for id, d := range b.disks {
		if limit := d.meter.limit; limit > 0 && limit < d.needed {
			late[id] = LateScrubs{Bytes: d.bytes, Speed: int64(limit)}
		}
	}
	return late
}
