package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"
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
}

var (
	quietWorkload = workload{rw: "randwrite", size: 4 << 10, depth: 1}
	noisyWorkload = workload{rw: "randwrite", size: 1 << 20, depth: 32, extra: 3} // 128 in all, as from a kernel device
)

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

func (w workload) run(ctx context.Context, t Target, length time.Duration) (Sample, error) {
	args := []string{
		"--name=job", "--ioengine=nbd", "--uri=" + t.URI, "--rw=" + w.rw, fmt.Sprint("--bs=", w.size), fmt.Sprint("--iodepth=", w.depth),
		"--thread", "--norandommap", "--time_based", fmt.Sprintf("--runtime=%dms", length.Milliseconds()), "--percentile_list=50:99",
		fmt.Sprint("--numjobs=", 1+w.extra), "--group_reporting",
	}
	report, _, err := fio(ctx, t, length, args...)
	if err != nil {
		return Sample{}, err
	}
	return report.sample()
}

// addVolume creates another volume on the disks of the first, and fills it.
func (g *gabion) addVolume(ctx context.Context, name string, size int64, flags ...string) (Target, error) {
	flags = append([]string{"--replicas", fmt.Sprint(g.copies), "--rack", "r1"}, flags...)
	uris, err := g.servers[0].Volume(ctx, name, fmt.Sprint(size), flags...)
	if err != nil {
		return Target{}, err
	}
	t := Target{URI: uris.TCP}
	return t, fill(ctx, t, size)
}

// withCluster runs f on a cluster whose disks are directories.
func withCluster(ctx context.Context, c config, g *gabion, dir string, f func() error) (err error) {
	g.mode, g.copies = c.mode, c.copies
	defer func() {
		for _, s := range g.servers {
			err = errors.Join(err, s.Stop())
		}
	}()
	for i := range c.copies {
		if _, err := g.addServer(ctx, filepath.Join(dir, g.name), fmt.Sprint("r", i+1), c.size); err != nil {
			return err
		}
	}
	return f()
}

// runLimits measures how closely volumes follow their rate limits.
func runLimits(ctx context.Context, c config, dir string) error {
	g := &gabion{name: "limits", binary: c.binary}
	return withCluster(ctx, c, g, dir, func() error {
		var targets []Target
		for _, l := range limitCases {
			name := l.flag + "-" + l.value
			t, err := g.addVolume(ctx, name, min(c.size, 64<<20), "--durability", c.durability)
			if err == nil {
				_, err = g.servers[0].CLI(ctx, "volume", "set", name, "--"+l.flag, l.value)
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
func runNeighbour(ctx context.Context, c config, g *gabion, dir string) error {
	return withCluster(ctx, c, g, dir, func() error {
		quiet, err := g.addVolume(ctx, "quiet", min(c.size, 64<<20), "--durability", c.durability)
		if err != nil {
			return err
		}
		noisy, err := g.addVolume(ctx, "noisy", c.size, "--durability", c.durability)
		if err != nil {
			return err
		}
		var ratios, alone, beside []float64
		for i := range c.rounds {
			r, err := neighbourRound(ctx, quiet, noisy, c.length)
			if err != nil {
				return err
			}
			fmt.Printf("%s round %d/%d: write p50 %.0f → %.0f µs, p99 %.0f → %.0f µs; neighbour %.0f MiB/s alone, %.0f beside it\n",
				g.name, i+1, c.rounds, r.idle.P50Micros, r.loaded.P50Micros, r.idle.P99Micros, r.loaded.P99Micros, r.alone.IOPS, r.beside.IOPS)
			ratios, alone, beside = append(ratios, r.loaded.P99Micros/r.idle.P99Micros), append(alone, r.alone.IOPS), append(beside, r.beside.IOPS)
		}
		fmt.Printf("%s: p99 beside the neighbour ÷ idle: %.1f (target ≤ 5); neighbour %.0f MiB/s alone, %.0f beside it\n",
			g.name, median(ratios), median(alone), median(beside))
		return nil
	})
}

// neighbourSamples are the quiet volume's idle and loaded samples, and the noisy one's.
type neighbourSamples struct{ idle, loaded, alone, beside Sample }

func neighbourRound(ctx context.Context, quiet, noisy Target, length time.Duration) (r neighbourSamples, err error) {
	if r.idle, err = quietWorkload.run(ctx, quiet, length); err != nil {
		return r, err
	}
	var neighbour errgroup.Group
	neighbour.Go(func() (err error) {
		r.beside, err = noisyWorkload.run(ctx, noisy, neighbourLead+length)
		return err
	})
	time.Sleep(neighbourLead)
	r.loaded, err = quietWorkload.run(ctx, quiet, length)
	if err = errors.Join(err, neighbour.Wait()); err != nil {
		return r, err
	}
	time.Sleep(2 * neighbourLead) // until the disks no longer count as shared
	r.alone, err = noisyWorkload.run(ctx, noisy, length)
	return r, err
}

// runSharing measures the neighbour's effect with each binary.
func runSharing(ctx context.Context, c config, dir string) error {
	err := runNeighbour(ctx, c, &gabion{name: "gabion", binary: c.binary}, dir)
	if err == nil && c.before != "" {
		err = runNeighbour(ctx, c, &gabion{name: "before", binary: c.before}, dir)
	}
	return err
}
