package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// roundsPerTrim is how often ageing returns the memory of deleted snapshots.
const roundsPerTrim = 4

// agedPeer measures one build of Gabion in an agedRun.
type agedPeer struct {
	*agedRun
	name        string
	cluster     *ownCluster
	aged, fresh *agedVolume // fresh never has a snapshot
}

func (p *agedPeer) record(label string, value float64) { p.table.add(label, p.name, value) }

func (p *agedPeer) close() error {
	p.aged.disconnect()
	p.fresh.disconnect()
	return p.cluster.close()
}

// restart makes the servers forget which blocks were written recently.
func (p *agedPeer) restart(ctx context.Context) error {
	p.aged.disconnect()
	p.fresh.disconnect()
	if err := p.cluster.restart(ctx); err != nil {
		return err
	}
	return errors.Join(p.aged.connect(ctx), p.fresh.connect(ctx))
}

// prepare creates both volumes and ages one.
func (p *agedPeer) prepare(ctx context.Context) error {
	if err := errors.Join(p.aged.create(ctx, p.size), p.fresh.create(ctx, p.size)); err != nil || p.age == 0 {
		return err
	}
	before, err := p.cluster.disks.used()
	if err != nil {
		return err
	}
	snapshots := make([]cost, p.age)
	for round := range snapshots {
		if snapshots[round], err = p.ageOnce(ctx, round); err != nil {
			return err
		}
		fmt.Fprintf(p.progress, "%s: snapshot %d/%d took %.3f s\n", p.name, round+1, p.age, snapshots[round].took.Seconds())
	}
	first, last := snapshots[0], snapshots[p.age-1]
	p.record("first snapshot: ms", 1e3*first.took.Seconds())
	p.record("last snapshot: ms", 1e3*last.took.Seconds())
	p.record("last snapshot: time ÷ first", last.took.Seconds()/first.took.Seconds())
	p.record("last snapshot: bytes written ÷ first", quotient(last.writtenBytes, first.writtenBytes))
	after, err := p.cluster.disks.used()
	p.record("snapshots: space ÷ changed bytes", float64(after-before)/float64(int64(p.replicas)*p.aged.changed()))
	return errors.Join(err, p.restart(ctx))
}

// ageOnce returns the cost of the round's snapshot.
func (p *agedPeer) ageOnce(ctx context.Context, round int) (snapshot cost, err error) {
	if err := p.restart(ctx); err != nil {
		return snapshot, err
	}
	if snapshot, err = p.aged.snapshot(ctx); err != nil {
		return snapshot, err
	}
	if _, err := p.aged.write(ctx, queuedWrites, p.pattern.pages(p.size, p.aged.taken)); err != nil {
		return snapshot, err
	}
	if err := p.aged.prune(ctx); err != nil || (p.age-1-round)%roundsPerTrim != 0 {
		return snapshot, err
	}
	return snapshot, p.cluster.disks.trim(ctx)
}

// onBoth measures the two volumes in turn, and records their rates.
func (p *agedPeer) onBoth(ctx context.Context, j listedJob, round int, measure func(*agedVolume) (pass, error)) (aged, fresh pass, err error) {
	passes := map[*agedVolume]pass{}
	for _, v := range inTurn([]*agedVolume{p.aged, p.fresh}, round) {
		passes[v], err = measure(v)
		if err := errors.Join(err, v.Volume.(peer.Checker).Check(ctx)); err != nil {
			return aged, fresh, err
		}
	}
	aged, fresh = passes[p.aged], passes[p.fresh]
	fmt.Fprintf(p.progress, "%s: %s round %d: %.0f IOPS aged, %.0f new\n", p.name, j.name, round+1, aged.rate(), fresh.rate())
	p.record(j.name+agedRate, aged.rate())
	p.record(j.name+agedRate+", new", fresh.rate())
	p.record(j.name+agedRatio, aged.rate()/fresh.rate())
	p.record(j.name+": CPU µs/req", aged.cpuMicros())
	p.record(j.name+": CPU µs/req, new", fresh.cpuMicros())
	return aged, fresh, nil
}

func (p *agedPeer) measureScan(ctx context.Context, round int) error {
	aged, fresh, err := p.onBoth(ctx, listedScan, round, func(v *agedVolume) (scan pass, err error) {
		scan.cost, err = p.cluster.costOf(func() error {
			for began := time.Now(); ; {
				requests, err := listedScan.run(ctx, v.conn, steps(0, p.size, mib))
				if scan.requests += float64(requests); err != nil || time.Since(began) >= p.length {
					return err
				}
			}
		})
		return scan, err
	})
	if err == nil {
		p.record("scan: device reads per MiB", aged.reads/aged.requests)
		p.record("scan: device reads per MiB, new", fresh.reads/fresh.requests)
	}
	return err
}

// measureWrites times first writes after a snapshot. It also writes the pages beforehand, so that
// neither volume waits for dirty bits or checksum pages.
func (p *agedPeer) measureWrites(ctx context.Context, j listedJob, round int) error {
	if err := p.restart(ctx); err != nil {
		return err
	}
	pages := p.pattern.pages(p.size, p.aged.taken+1)
	aged, _, err := p.onBoth(ctx, j, round, func(v *agedVolume) (pass, error) {
		_, err := v.write(ctx, queuedWrites, pages)
		if err == nil && v == p.aged {
			_, err = v.snapshot(ctx)
		}
		if err != nil {
			return pass{}, err
		}
		return v.write(ctx, j, pages)
	})
	if err != nil {
		return err
	}
	writes := aged.requests * float64(p.replicas)
	p.record(j.name+": device flushes per write", aged.flushes/writes)
	p.record(j.name+": device bytes per byte", aged.writtenBytes/writes/pageSize)
	return p.aged.prune(ctx)
}

// profileWrites profiles first writes to all pages, because those of one round end too soon.
func (p *agedPeer) profileWrites(ctx context.Context, j listedJob) error {
	if _, err := p.aged.snapshot(ctx); err != nil {
		return err
	}
	pages := shuffled(rand.New(rand.NewPCG(1, 0)), steps(0, p.size, pageSize))
	prefix := filepath.Join(p.profiles, fmt.Sprintf("aged-%dMiB-%s-%s-%s", p.size/mib, p.pattern, j.name, p.name))
	profiling, stop := context.WithCancelCause(ctx)
	var profiler errgroup.Group
	profiler.Go(func() error {
		defer stop(errEnough)
		return load{targets: []peer.Target{p.aged.Target()}}.profile(ctx, prefix, p.length)
	})
	writes, err := p.aged.write(profiling, j, pages)
	p.record(j.name+", profiled: IOPS", writes.rate())
	p.record(j.name+", profiled: CPU µs/req", writes.cpuMicros())
	return errors.Join(err, profiler.Wait())
}

// measureDrain moves one replica of the aged volume and its snapshots to a new server.
func (p *agedPeer) measureDrain(ctx context.Context) error {
	c := p.cluster
	p.fresh.disconnect()
	if err := p.fresh.Delete(ctx); err != nil {
		return err
	}
	holder := c.Servers[p.replicas-1]
	if _, err := c.AddServer(ctx, holder.Rack); err != nil {
		return err
	}
	if err := c.disks.trim(ctx); err != nil {
		return err
	}
	drain, err := c.costOf(func() error {
		return errors.Join(c.command(ctx, "rebalance", "resume"), c.command(ctx, "node", "drain", holder.Node, "--wait", "--timeout", "1h"))
	})
	if err == nil {
		p.record("drain: s", drain.took.Seconds())
		p.record("drain: bytes read ÷ stored", drain.readBytes/float64(p.size+p.aged.changed()))
	}
	return errors.Join(err, p.close()) // the next peer's drain needs the space
}
