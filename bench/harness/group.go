package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	groupVolumes = 8
	// groupProbeAt is in an extent group that is never allocated. A trim there waits for a pause like
	// any write, but for no disk.
	groupProbeAt = gib
	// groupProbeEvery leaves the CPUs to the servers. It is the resolution of the measurement.
	groupProbeEvery = 100 * time.Microsecond
)

// groupBench compares the pause of a group snapshot with that of a single snapshot.
type groupBench struct {
	api     metapb.MetadataClient
	ids     []string
	clients []*client.Client
}

func runGroup(ctx context.Context, c config, s *storage, out io.Writer) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 3), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "auto")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	b := &groupBench{api: g.api}
	defer b.disconnect()
	for i := range groupVolumes {
		if err := b.addVolume(ctx, g, i); err != nil {
			return err
		}
	}
	var ratios []float64
	for round := range c.rounds {
		var singles, groups []float64
		for probed := range groupVolumes {
			single, first := b.pause(ctx, probed, b.ids[probed:probed+1])
			group, second := b.pause(ctx, probed, b.ids)
			if err := errors.Join(first, second); err != nil {
				return err
			}
			singles, groups = append(singles, single), append(groups, group)
		}
		fmt.Fprintf(out, "round %d/%d: pause of a single snapshot %.1f ms, of a group %.1f ms (longest %.1f ms)\n",
			round+1, c.rounds, median(singles), median(groups), slices.Max(groups))
		ratios = append(ratios, median(groups)/median(singles))
	}
	fmt.Fprintf(out, "pause of a group of %d ÷ single snapshot: %.2f (target ≤ 3)\n", groupVolumes, median(ratios))
	return nil
}

// addVolume creates a volume with data, and connects to it. The servers are its primary in turn.
func (b *groupBench) addVolume(ctx context.Context, g *ownCluster, i int) error {
	name, primary := fmt.Sprint("member-", i), g.Servers[i%len(g.Servers)]
	if _, err := primary.CLI(ctx, "volume", "create", name, "--size", "2GiB", "--replicas", fmt.Sprint(len(g.Servers)), "--rack", primary.Rack); err != nil {
		return err
	}
	uris, err := primary.Attach(ctx, name)
	if err != nil {
		return err
	}
	target, err := client.ParseURI(uris.TCP)
	if err != nil {
		return err
	}
	c, err := client.Dial(ctx, target, client.Config{})
	if err != nil {
		return err
	}
	b.ids, b.clients = append(b.ids, uris.VolumeID()), append(b.clients, c)
	return c.WriteDurable(make([]byte, mib), 0)
}

func (b *groupBench) disconnect() {
	for _, c := range b.clients {
		c.Abort()
	}
}

// pause takes a snapshot of some volumes, and returns the longest wait of a mutation of the probed
// one, in milliseconds.
func (b *groupBench) pause(ctx context.Context, probed int, sources []string) (longest float64, err error) {
	trim := func() error { return b.clients[probed].Trim(groupProbeAt, 4096) }
	if err := trim(); err != nil { // it obtains the read leases
		return 0, err
	}
	var taken atomic.Bool
	var probe errgroup.Group
	probe.Go(func() error {
		for ; !taken.Load(); time.Sleep(groupProbeEvery) {
			began := time.Now()
			if err := trim(); err != nil {
				return err
			}
			longest = max(longest, time.Since(began).Seconds()*1e3)
		}
		return nil
	})
	snapshot, err := b.snapshot(ctx, sources)
	taken.Store(true)
	if err := errors.Join(err, probe.Wait()); err != nil {
		return 0, err
	}
	_, err = b.api.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: snapshot.GetId()}, WithGroup: true})
	time.Sleep(200 * time.Millisecond) // the disks remove the files
	return longest, err
}

// snapshot returns a single snapshot of one source, or a member of a group snapshot of several.
func (b *groupBench) snapshot(ctx context.Context, sources []string) (*metapb.Volume, error) {
	if len(sources) == 1 {
		in := &metapb.CutVolumeRequest{Source: &metapb.VolumeRef{Id: sources[0]}, Volume: &metapb.CreateVolumeRequest{Name: "single"}, Snapshot: true}
		return b.api.CutVolume(ctx, in)
	}
	r, err := b.api.CutGroup(ctx, &metapb.CutGroupRequest{Name: "group", SourceIds: sources})
	if err != nil {
		return nil, err
	}
	return r.GetSnapshots()[0], nil
}
