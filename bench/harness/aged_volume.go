package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const keptSnapshots = 24

// agedVolume is a filled volume, its snapshots, and the harness's connection to it.
type agedVolume struct {
	peer.Volume
	cluster *ownCluster
	name    string
	conn    *client.Client
	taken   int            // snapshots so far
	kept    []keptSnapshot // oldest first
}

type keptSnapshot struct {
	id      string
	changed int64 // bytes written until the next snapshot
}

func (v *agedVolume) create(ctx context.Context, size int64) (err error) {
	if v.Volume, err = v.cluster.Create(ctx, v.name, size); err != nil {
		return err
	}
	if err := v.connect(ctx); err != nil {
		return err
	}
	_, err = v.write(ctx, listedFill, steps(0, size, mib))
	return err
}

// connect opens the volume on the first server, which a restart may have left without it.
func (v *agedVolume) connect(ctx context.Context) (err error) {
	if v.conn, err = dial(ctx, v.Volume); err != nil {
		return err
	}
	if servers := v.cluster.Servers; len(servers) > 1 {
		err = retry(ctx, func() error { return v.cluster.command(ctx, "volume", "move", v.name, "--to", servers[0].Node) })
	}
	return errors.Join(err, readAt(v.conn, make([]byte, pageSize), 0))
}

func (v *agedVolume) disconnect() {
	if v.conn != nil {
		v.conn.Abort()
		v.conn = nil
	}
}

// pass is a run of a listedJob.
type pass struct {
	cost
	requests float64
}

func (p pass) rate() float64      { return p.requests / p.took.Seconds() }
func (p pass) cpuMicros() float64 { return float64(p.cpu.Microseconds()) / p.requests }

// write times a job, and then flushes.
func (v *agedVolume) write(ctx context.Context, j listedJob, offsets []int64) (pass, error) {
	var requests int64
	spent, err := v.cluster.costOf(func() (err error) {
		requests, err = j.run(ctx, v.conn, offsets)
		return err
	})
	if len(v.kept) > 0 {
		v.kept[len(v.kept)-1].changed += requests * int64(j.length)
	}
	if err == nil || errors.Is(err, errEnough) {
		err = v.conn.Flush()
	}
	return pass{spent, float64(requests)}, err
}

func (v *agedVolume) snapshot(ctx context.Context) (cost, error) {
	v.taken++
	request := &metapb.CutVolumeRequest{
		Source: &metapb.VolumeRef{Name: v.name}, Volume: &metapb.CreateVolumeRequest{Name: fmt.Sprint(v.name, "-", v.taken)}, Snapshot: true,
	}
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	return v.cluster.costOf(func() error {
		made, err := v.cluster.api.CutVolume(ctx, request)
		v.kept = append(v.kept, keptSnapshot{id: made.GetId()})
		return err
	})
}

// prune deletes the oldest snapshots, like a schedule, and waits until they have left the disks.
func (v *agedVolume) prune(ctx context.Context) error {
	for ; len(v.kept) > keptSnapshots; v.kept = v.kept[1:] {
		id := v.kept[0].id
		if _, err := v.cluster.api.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: id}}); err != nil {
			return err
		}
		if err := retry(ctx, func() error { return v.checkPurged(id) }); err != nil {
			return err
		}
	}
	return nil
}

func (v *agedVolume) checkPurged(id string) error {
	for _, s := range v.cluster.Servers {
		if _, err := os.Stat(filepath.Join(s.Disks[0], "volumes", id)); err == nil {
			return fmt.Errorf("%s still has the deleted snapshot %s", s.Node, id)
		}
	}
	return nil
}

// changed returns the bytes that were written since the oldest snapshot.
func (v *agedVolume) changed() (total int64) {
	for _, s := range v.kept {
		total += s.changed
	}
	return total
}
