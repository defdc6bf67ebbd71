package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

const (
	reportEvery = 2 * time.Second // also the node's heartbeat
	retryFirst  = 50 * time.Millisecond
	retryLast   = 2 * time.Second
	callLimit   = 10 * time.Second
)

// maxDiskTexts bounds the paths of a server's disks, and their problems, in bytes: so a heartbeat
// with the most disks and conditions still has room for usage.
const maxDiskTexts = 128 << 10

// registrar tells the metadata service of this node and its disks.
type registrar struct {
	client  metapb.MetadataClient
	node    *metapb.Node
	cluster block.ClusterID
	disks   func() []replica.Report
	wrong   func() []*metapb.Condition // called by run only
	log     *slog.Logger
	changed chan struct{} // capacity 1: report now
	usage   usageReport   // used by run only
}

// soon makes the next report come at once. It does not block.
func (r *registrar) soon() {
	select {
	case r.changed <- struct{}{}:
	default:
	}
}

// register announces this process until it is accepted or refused.
func (r *registrar) register(ctx context.Context) error {
	return retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, callLimit)
		defer cancel()
		err := r.announce(call)
		if passing(err) && ctx.Err() == nil {
			r.log.Warn("the metadata service does not take this node's registration; it is tried again", "node", r.node.GetName(), "err", err)
		}
		return err
	})
}

func (r *registrar) announce(ctx context.Context) error {
	disks := r.disks()
	paths := 0
	for _, d := range disks {
		paths += len(d.Path)
	}
	if paths > maxDiskTexts {
		return fmt.Errorf("%w: the paths of --disk have %d bytes in total; at most %d are allowed", block.ErrTooLarge, paths, maxDiskTexts)
	}
	in := &metapb.RegisterNodeRequest{Node: r.node, ClusterId: r.cluster.String()}
	in.Disks, in.MaxFileSizes = describeDisks(disks)
	_, err := r.client.RegisterNode(ctx, in)
	return err
}

// describeDisks returns every disk that has an identity (one that was never opened has none), and
// the known file size limits by disk id.
func describeDisks(disks []replica.Report) (list []*metapb.Disk, maxFileSizes map[string]int64) {
	maxFileSizes = map[string]int64{}
	for _, d := range disks {
		if d.ID.IsZero() {
			continue
		}
		d.Problem = d.Problem[:min(len(d.Problem), maxDiskTexts/len(disks))]
		list = append(list, diskTo(d))
		if d.MaxFileSize > 0 {
			maxFileSizes[d.ID.String()] = d.MaxFileSize
		}
	}
	return list, maxFileSizes
}

// run reports until ctx ends.
func (r *registrar) run(ctx context.Context) {
	tick := time.NewTicker(reportEvery)
	defer tick.Stop()
	told := true
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-r.changed:
		}
		err := r.send(ctx)
		if err != nil && told && ctx.Err() == nil {
			r.log.Warn("the metadata service does not take this node's reports", "node", r.node.GetName(), "err", err)
		}
		told = err == nil // one line when it starts to fail, not one for each report
	}
}

func (r *registrar) send(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	disks := r.disks()
	in := &metapb.ReportDisksRequest{Node: r.node.GetName(), Process: r.node.GetProcess(), Conditions: r.wrong()}
	in.Disks, in.MaxFileSizes = describeDisks(disks)
	r.usage.addTo(in, disks)
	out, err := r.client.ReportDisks(ctx, in)
	if err == nil && r.usage.answered(out.GetUsageVersion()) {
		r.soon()
	}
	if errors.Is(err, block.ErrNotFound) { // a metadata service restored from before, or a predecessor's registration came late
		err = r.announce(ctx)
	}
	return err
}

// diskTo leaves the node for the leader to fill in.
func diskTo(r replica.Report) *metapb.Disk {
	d := &metapb.Disk{
		Id: r.ID.String(), Path: r.Path, Capacity: r.Capacity, Available: r.Available,
		State: metapb.Disk_FAILED, Problem: sentence(r.Problem), IoMode: r.Mode, Reflink: r.Reflink,
	}
	if r.Online {
		d.State = metapb.Disk_ONLINE
		if r.Full {
			d.State = metapb.Disk_FULL
		}
		d.Incarnation = adapt.IncarnationTo(r.Incarnation)
	}
	return d
}

// retry calls f until it succeeds, is refused for good, or ctx ends.
func retry(ctx context.Context, f func() error) error {
	for pause := retryFirst; ; pause = min(2*pause, retryLast) {
		err := f()
		if !passing(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return errors.Join(err, context.Cause(ctx))
		case <-time.After(pause):
		}
	}
}

// passing reports whether the same call may succeed later.
func passing(err error) bool {
	return errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrShutdown) || errors.Is(err, block.ErrUnknown) ||
		errors.Is(err, context.DeadlineExceeded)
}

// follower tells what changes in the metadata to those on this node who must know.
type follower struct {
	client  *client.Client
	changed func(block.VolumeID)
	deleted func(block.VolumeID)
	held    func() []block.VolumeID            // what this node keeps in memory
	granted func(disk string) []block.VolumeID // of the volumes with that disk, those that this node is to serve
	log     *slog.Logger
}

// run follows until ctx ends. What may have been missed is asked anew.
func (f *follower) run(ctx context.Context) {
	for ctx.Err() == nil {
		var from uint64
		err := retry(ctx, func() (err error) {
			from, err = f.all(ctx)
			return err
		})
		if err == nil {
			err = watch(ctx, f.client, from, f.event)
		}
		if ctx.Err() == nil && !errors.Is(err, metapb.ErrIndexGone) {
			f.log.Error("following the metadata service", "err", err)
			sleep(ctx, retryLast)
		}
	}
}

// all reports every volume as changed, those that were deleted meanwhile as
// that, and returns an index from before it looked.
func (f *follower) all(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	s, err := f.client.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return 0, err
	}
	volumes, err := listVolumes(ctx, f.client, &metapb.ListVolumesRequest{})
	if err != nil {
		return 0, err
	}
	snapshots, err := listVolumes(ctx, f.client, &metapb.ListVolumesRequest{Snapshots: true})
	if err != nil {
		return 0, err
	}
	volumes = append(volumes, snapshots...)
	live := make(map[string]bool, len(volumes))
	for _, v := range volumes {
		live[v.GetId()] = true
		f.tell(f.changed, v.GetId())
	}
	for _, id := range f.held() {
		if live[id.String()] {
			continue
		}
		v, err := f.client.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: id.String()})
		if err != nil {
			return 0, err
		}
		if v.GetState() == metapb.LookupVolumeResponse_TOMBSTONE {
			f.changed(id)
			f.deleted(id)
		}
	}
	return s.GetAppliedIndex(), nil
}

func (f *follower) event(e *metapb.Event) error {
	f.tell(f.changed, e.GetVolumeId())
	if e.GetVolumeId() == "" && e.GetDiskId() != "" && e.GetType() != metadata.DiskFull { // it leaves, or is back: volumes may have to be opened for that
		for _, id := range f.granted(e.GetDiskId()) {
			f.changed(id)
		}
	}
	if e.GetType() == "VolumeDeleted" {
		f.tell(f.deleted, e.GetVolumeId())
	}
	return nil
}

// tell calls who for a volume; an event may concern none.
func (f *follower) tell(who func(block.VolumeID), id string) {
	if u, err := block.ParseUUID(id); err == nil {
		who(block.VolumeID{UUID: u})
	}
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
