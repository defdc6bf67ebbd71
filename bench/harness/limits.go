package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

const (
	limitsTime = 30 * time.Second
	// neighbourLead lets the neighbour fill its queue before the other volume is measured.
	neighbourLead = time.Second
)

// workload is a random fio job.
type workload struct {
	rw    string
	size  int64 // bytes per request
	depth int   // per connection
	extra int   // connections beyond the first
	rate  int   // requests per second; 0: no limit
}

// neighbourCase is a pair of workloads on the same disks.
type neighbourCase struct {
	name, target string
	quiet, noisy workload
}

var neighbourCases = []neighbourCase{{
	name: "bulk writer", target: "p99 ratio ≤ 5",
	quiet: workload{rw: "randwrite", size: 4 << 10, depth: 1},
	noisy: workload{rw: "randwrite", size: 1 << 20, depth: 32, extra: 3}, // 128 in all, as from a kernel device
}, {
	name: "bulk reader", target: "rate ratio ≥ 0.8",
	quiet: workload{rw: "randread", size: 4 << 10, depth: 1, rate: lightRate},
	noisy: workload{rw: "randread", size: 1 << 20, depth: 32},
}}

// limitCases run at the same time, each on its own volume.
var limitCases = []struct {
	flag, value string
	workload
	want float64 // requests per second
}{
	{"iops", "100", workload{rw: "randwrite", size: 4 << 10, depth: 128}, 100},
	{"iops", "3000", workload{rw: "randread", size: 4 << 10, depth: 32}, 3000},
	{"throughput", "5", workload{rw: "randwrite", size: 1 << 20, depth: 16}, 5},
	{"throughput", "125", workload{rw: "randread", size: 128 << 10, depth: 32}, 1000},
}

func (w workload) run(ctx context.Context, l load, length time.Duration) (Sample, error) {
	return l.run(ctx, job{
		"rw=" + w.rw, fmt.Sprint("bs=", w.size), fmt.Sprint("iodepth=", w.depth), fmt.Sprint("numjobs=", 1+w.extra),
		"thread", "norandommap", "time_based", fmt.Sprintf("runtime=%dms", length.Milliseconds()),
		"lat_percentiles=1", "percentile_list=50:99", "group_reporting", fmt.Sprint("rate_iops=", w.rate),
	})
}

// filledVolume creates a volume and fills it.
func filledVolume(ctx context.Context, c config, g *ownCluster, name string, size int64) (peer.Volume, load, error) {
	j, err := loadJob(c.jobsDir, fill)
	if err != nil {
		return nil, load{}, err
	}
	v, err := g.Create(ctx, name, size)
	if err != nil {
		return nil, load{}, err
	}
	l := load{targets: []peer.Target{v.Target()}, size: size}
	_, err = l.run(ctx, j.lasting(0))
	return v, l, err
}

// withCluster runs f on a cluster whose disks are directories.
func withCluster(ctx context.Context, c config, binary, dir string, f func(*ownCluster) error) (err error) {
	g, err := startCluster(ctx, &storage{dir: dir}, cmp.Or(c.replicas, 1), &peer.Gabion{Binary: binary, IOMode: cmp.Or(c.mode, "auto"), Durability: c.durability, TCP: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	return f(g)
}

// runLimits measures how closely volumes follow their rate limits.
func runLimits(ctx context.Context, c config, dir string) error {
	return withCluster(ctx, c, c.binary, dir, func(g *ownCluster) error {
		var targets []load
		for _, l := range limitCases {
			name := l.flag + "-" + l.value
			_, t, err := filledVolume(ctx, c, g, name, min(c.size, 64<<20))
			if err == nil {
				_, err = g.Servers[0].CLI(ctx, "volume", "set", name, "--"+l.flag, l.value)
			}
			if err != nil {
				return err
			}
			targets = append(targets, t)
		}
		samples := make([]Sample, len(targets))
		var jobs errgroup.Group
		for i, t := range targets {
			jobs.Go(func() (err error) {
				samples[i], err = limitCases[i].run(ctx, t, limitsTime)
				return err
			})
		}
		if err := jobs.Wait(); err != nil {
			return err
		}
		for i, l := range limitCases {
			fmt.Printf("%s %s, %s of %d KiB at depth %d: %.1f IOPS, %+.1f %% off the limit (target: within 5 %%)\n",
				l.flag, l.value, l.rw, l.size>>10, l.depth, samples[i].IOPS, 100*(samples[i].IOPS/l.want-1))
		}
		return nil
	})
}

// runNeighbour measures one volume's latency while another saturates the same disks.
func runNeighbour(ctx context.Context, c config, name, binary, dir string) error {
	return withCluster(ctx, c, binary, dir, func(g *ownCluster) error {
		_, quiet, err := filledVolume(ctx, c, g, "quiet", min(c.size, 64<<20))
		if err != nil {
			return err
		}
		_, noisy, err := filledVolume(ctx, c, g, "noisy", c.size)
		if err != nil {
			return err
		}
		for _, k := range neighbourCases {
			if err := k.measure(ctx, c, name+", "+k.name, quiet, noisy); err != nil {
				return err
			}
		}
		return nil
	})
}

func (k neighbourCase) measure(ctx context.Context, c config, name string, quiet, noisy load) error {
	var ratios, shares, alone, beside []float64
	for i := range c.rounds {
		r, err := k.round(ctx, quiet, noisy, c.length)
		if err != nil {
			return err
		}
		fmt.Printf("%s, round %d/%d: p50 %.0f → %.0f µs, p99 %.0f → %.0f µs; neighbour %.0f MiB/s alone, %.0f beside it\n",
			name, i+1, c.rounds, r.idle.P50Micros, r.loaded.P50Micros, r.idle.P99Micros, r.loaded.P99Micros, r.alone.IOPS, r.beside.IOPS)
		ratios, shares = append(ratios, r.loaded.P99Micros/r.idle.P99Micros), append(shares, r.beside.IOPS/r.alone.IOPS)
		alone, beside = append(alone, r.alone.IOPS), append(beside, r.beside.IOPS)
	}
	fmt.Printf("%s: p99 beside the neighbour ÷ idle: %.1f; neighbour %.0f MiB/s alone, %.0f beside it, rate ratio %.2f (target: %s)\n",
		name, median(ratios), median(alone), median(beside), median(shares), k.target)
	return nil
}

// neighbourSamples are the quiet volume's idle and loaded samples, and the noisy one's.
type neighbourSamples struct{ idle, loaded, alone, beside Sample }

func (k neighbourCase) round(ctx context.Context, quiet, noisy load, length time.Duration) (r neighbourSamples, err error) {
	if r.idle, err = k.quiet.run(ctx, quiet, length); err != nil {
		return r, err
	}
	var neighbour errgroup.Group
	neighbour.Go(func() (err error) {
		r.beside, err = k.noisy.run(ctx, noisy, neighbourLead+length)
		return err
	})
	// The disks are shared during the lead too, because it counts in the neighbour's rate.
	if _, err = k.quiet.run(ctx, quiet, neighbourLead); err == nil {
		r.loaded, err = k.quiet.run(ctx, quiet, length)
	}
	if err = errors.Join(err, neighbour.Wait()); err != nil {
		return r, err
	}
	time.Sleep(2 * neighbourLead) // until the disks no longer count as shared
	r.alone, err = k.noisy.run(ctx, noisy, length)
	return r, err
}

// runSharing runs -limits, and -neighbour with each binary.
func runSharing(ctx context.Context, c config, dir string) (err error) {
	c.size, c.length = cmp.Or(c.size, usualSize), cmp.Or(c.length, usualLength)
	if c.limits {
		err = runLimits(ctx, c, dir)
	}
	if err == nil && c.neighbour {
		err = runNeighbour(ctx, c, "gabion", c.binary, dir)
	}
	if err == nil && c.neighbour && c.before != "" {
		err = runNeighbour(ctx, c, "before", c.before, dir)
	}
	return err
}
