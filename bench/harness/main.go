// Command harness compares NBD servers. It starts each peer with a volume of the same size and
// content, runs each job of bench/fio against them in interleaved rounds (A B A B …), and prints
// the first peer's cost and performance as ratios to the others. Ratios within one run are the
// result; absolute figures depend on the machine. See bench/README.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

type config struct {
	binary    string
	before    string
	copies    int
	mode      string
	jobs      string
	peers     string
	dir       string
	rounds    int
	length    time.Duration
	size      int64
	calls     bool
	rebuild   bool
	tls       bool
	checksums string
	save      string
	jobsDir   string

	limits, neighbour bool
	durability        string
}

func main() {
	var c config
	flag.StringVar(&c.binary, "binary", "bin/gabion", "the gabion `file` to measure")
	flag.StringVar(&c.jobs, "jobs", "", "comma-separated `names` of jobs; default: all")
	flag.StringVar(&c.before, "before", "", "an older gabion `file` to compare with, as the peer named before")
	flag.IntVar(&c.copies, "copies", 1, "replicas of the volume; with more than one, each gets its own server and in-memory disk, which requires root")
	flag.StringVar(&c.mode, "io-mode", "auto", "`mode` of the servers' disks: direct, buffered or auto")
	flag.StringVar(&c.peers, "peers", "", "comma-separated `names`; ratios compare the first with each of the others; default: gabion, "+
		"before if\n-before is set, and nbdkit (or one-copy, with several replicas, or plain, with -tls)")
	flag.StringVar(&c.dir, "dir", "", "`directory` for volumes and sockets; default: a temporary one")
	flag.StringVar(&c.jobsDir, "fio", "bench/fio", "`directory` of the job files")
	flag.IntVar(&c.rounds, "rounds", 5, "rounds per job")
	flag.DurationVar(&c.length, "length", 5*time.Second, "length of one round of one peer")
	flag.Int64Var(&c.size, "size", 1<<30, "size of the volume, in `bytes`")
	flag.BoolVar(&c.calls, "syscalls", false, "also count system calls per request, in one more, slower round under strace")
	flag.StringVar(&c.save, "save", "", "also write the result to this JSON `file`")
	flag.BoolVar(&c.rebuild, "rebuild", false, "measure a rebuild instead: its speed against cp, and its effect on write latency; requires root")
	flag.BoolVar(&c.tls, "tls", false, "use TCP, and TLS on every connection except those of the peer named plain")
	flag.StringVar(&c.checksums, "checksums", "", "compare with a volume without checksums; `cache` is cached, or uncached for a volume ten times what the cache covers")
	flag.BoolVar(&c.limits, "limits", false, "measure instead how closely volumes follow their rate limits over 30 s")
	flag.BoolVar(&c.neighbour, "neighbour", false, "measure instead a volume's write latency beside a noisy neighbour on the disks in -dir")
	flag.StringVar(&c.durability, "durability", "write-through", "`policy` of the volumes of -limits and -neighbour: write-through or flush")
	flag.Parse()
	if c.peers == "" {
		c.peers = defaultPeers(c)
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, c); err != nil {
		fmt.Fprintln(os.Stderr, "harness:", err)
		os.Exit(1)
	}
}

func defaultPeers(c config) string {
	peers := "gabion"
	if c.before != "" {
		peers += ",before"
	}
	if c.tls {
		return peers + ",plain"
	}
	if c.checksums != "" {
		return peers + ",unchecked"
	}
	if c.copies > 1 {
		return peers + ",one-copy"
	}
	return peers + ",nbdkit"
}

func run(ctx context.Context, c config) (err error) {
	if c.rounds < 1 || c.length < time.Second || c.size < 1<<20 {
		return errors.New("-rounds must be at least 1, -length 1s and -size 1 MiB")
	}
	if c.tls && (c.rebuild || c.limits || c.neighbour) {
		return errors.New("-rebuild, -limits and -neighbour do not support -tls")
	}
	if c.rebuild && (c.limits || c.neighbour) {
		return errors.New("-rebuild cannot be combined with -limits or -neighbour")
	}
	jobs, err := findJobs(c.jobsDir, c.jobs)
	if err != nil {
		return err
	}
	peers, err := newPeers(c)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(c.dir, "gabion-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if c.rebuild {
		return runRebuild(ctx, c, dir)
	}
	if !c.limits && !c.neighbour {
		return comparePeers(ctx, c, dir, jobs, peers)
	}
	if c.limits {
		err = runLimits(ctx, c, dir)
	}
	if c.neighbour && err == nil {
		err = runSharing(ctx, c, dir)
	}
	return err
}

func comparePeers(ctx context.Context, c config, dir string, jobs []job, peers []Peer) (err error) {
	result := Result{Host: describeHost(), Copies: c.copies, Mode: c.mode, TLS: c.tls, Checksums: c.checksums, Size: c.size, Seconds: c.length.Seconds()}
	for _, p := range peers {
		defer func() { err = errors.Join(err, p.Stop()) }() // also cleans up after a failed start
		target, err := p.Start(ctx, filepath.Join(dir, p.Name()), c.size)
		if err != nil {
			return fmt.Errorf("starting %s: %w", p.Name(), err)
		}
		result.Peers = append(result.Peers, PeerInfo{Name: p.Name(), Version: p.Version(), target: target})
		if err := fill(ctx, target, c.size); err != nil {
			return fmt.Errorf("filling the volume of %s: %w", p.Name(), err)
		}
	}
	for _, job := range jobs {
		measured, err := measure(ctx, c, job, result.Peers)
		if err != nil {
			return fmt.Errorf("job %s: %w", job.name, err)
		}
		result.Jobs = append(result.Jobs, measured)
	}
	result.print(os.Stdout)
	if c.save != "" {
		return result.save(c.save)
	}
	return nil
}

// measure runs all rounds of one job.
func measure(ctx context.Context, c config, job job, peers []PeerInfo) (JobResult, error) {
	r := JobResult{Name: job.name, Peers: make(map[string]*Samples)}
	for _, p := range peers {
		r.Peers[p.Name] = new(Samples)
	}
	for round := range c.rounds {
		for _, p := range peers {
			s, err := runJob(ctx, job, p.target, c.length)
			if err != nil {
				return r, fmt.Errorf("%s: %w", p.Name, err)
			}
			fmt.Fprintf(os.Stderr, "%-22s round %d/%d %-8s %9.0f IOPS %7.2f µs CPU per request%s\n",
				job.name, round+1, c.rounds, p.Name, s.IOPS, s.CPUMicros, s.warning())
			r.Peers[p.Name].Rounds = append(r.Peers[p.Name].Rounds, s)
		}
	}
	if !c.calls {
		return r, nil
	}
	for _, p := range peers {
		n, err := countCalls(ctx, job, p.target)
		if err != nil {
			return r, fmt.Errorf("%s: counting system calls: %w", p.Name, err)
		}
		r.Peers[p.Name].CallsPerRequest = n
	}
	return r, nil
}

func splitNames(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' })
}
