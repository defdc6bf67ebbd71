package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// agedCase is not in cases, because it restarts and drains servers, which only Gabion's peers can.
const agedCase = "aged"

const usualAge = 48

// agedRun is the case at one size, with one pattern.
type agedRun struct {
	config  // with the defaults applied
	pattern pattern
	table   agedTable
}

func (c config) validateAged() error {
	switch {
	case c.age < 0, c.size%mib != 0:
		return errors.New("-age must not be negative, and -size must be a multiple of 1 MiB")
	case !slices.Contains([]pattern{"", uniform, clustered}, pattern(c.writes)):
		return errors.New("-writes must be uniform or clustered")
	case c.tls, c.calls, c.checksums != "", c.jobs != "", c.saveTo != "", len(c.described) > 0:
		return errors.New("the case aged does not support -tls, -syscalls, -checksums, -jobs, -save or -describe")
	}
	for _, name := range c.agedPeers() {
		if _, known := c.builds()[name]; !known {
			return errors.New("the peers of the case aged are gabion, before and release")
		}
	}
	_, err := newContenders(c, Setup{})
	return err
}

// builds returns the binaries by peer. That of release is empty if it has to be built.
func (c config) builds() map[string]string {
	return map[string]string{"gabion": c.binary, "before": c.before, "release": c.release}
}

func (c config) agedPeers() []string {
	switch names := splitNames(c.peers); {
	case len(names) > 0:
		return names
	case c.before != "":
		return []string{"gabion", "before"}
	default:
		return []string{"gabion"}
	}
}

func agedRuns(c config) (runs []*agedRun) {
	sizes, patterns, age := []int64{256 * mib, 2560 * mib}, []pattern{uniform, clustered}, usualAge
	if c.quick {
		sizes, patterns, age = []int64{gib}, []pattern{uniform}, 0
	}
	if c.size != 0 {
		sizes = []int64{c.size}
	}
	if c.writes != "" {
		patterns = []pattern{pattern(c.writes)}
	}
	c.age, c.length = cmp.Or(c.age, age), cmp.Or(c.length, usualLength)
	c.replicas, c.mode = cmp.Or(c.replicas, 1), cmp.Or(c.mode, "direct")
	for _, c.size = range sizes {
		for _, p := range patterns {
			runs = append(runs, &agedRun{config: c, pattern: p, table: agedTable{peers: c.agedPeers()}})
		}
	}
	return runs
}

// runAged compares a volume that has had many snapshots with a new one. After a failure it prints
// the figures so far.
func runAged(ctx context.Context, c config, s *storage, out io.Writer) (err error) {
	if c.release == "" && slices.Contains(c.agedPeers(), "release") {
		if c.release, err = releasedBinary(".", reflinkRelease); err != nil {
			return err
		}
	}
	for _, r := range agedRuns(c) {
		err := r.run(ctx, s)
		setup := Setup{Replicas: r.replicas, IOMode: r.mode, Disks: c.diskKind(), Checksums: true}
		fmt.Fprintf(out, "\n== %d MiB after %s of %s writes; %v\n", r.size/mib, plural(r.age, "round"), r.pattern, setup)
		if r.table.print(out); err != nil {
			return err
		}
	}
	return nil
}

func (r *agedRun) run(ctx context.Context, s *storage) (err error) {
	var peers []*agedPeer
	defer func() {
		for _, p := range peers {
			err = errors.Join(err, p.close())
		}
	}()
	for _, name := range r.table.peers {
		c, err := startCluster(ctx, s, r.replicas, &peer.Gabion{Binary: r.builds()[name], IOMode: r.mode})
		if err != nil {
			return fmt.Errorf("starting %s: %w", name, err)
		}
		peers = append(peers, &agedPeer{r, name, c, &agedVolume{cluster: c, name: "aged"}, &agedVolume{cluster: c, name: "new"}})
	}
	for turn, stage := range r.stages(ctx) {
		for _, p := range inTurn(peers, turn) {
			if err := stage(p); err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
	}
	return nil
}

// stages returns what the peers do in turns.
func (r *agedRun) stages(ctx context.Context) (stages []func(*agedPeer) error) {
	add := func(wanted bool, stage func(*agedPeer) error) {
		if wanted {
			stages = append(stages, stage)
		}
	}
	add(true, func(p *agedPeer) error { return p.prepare(ctx) })
	for round := range r.rounds {
		add(!r.quick, func(p *agedPeer) error { return p.measureScan(ctx, round) })
	}
	for _, j := range agedWriteJobs {
		for round := range r.rounds {
			add(true, func(p *agedPeer) error { return p.measureWrites(ctx, j, round) })
		}
	}
	for _, j := range agedWriteJobs {
		add(r.profiles != "", func(p *agedPeer) error { return p.profileWrites(ctx, j) })
	}
	add(!r.quick, func(p *agedPeer) error { return p.measureDrain(ctx) })
	return stages
}
