package storagenode

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// heartbeatInterval is the interval between heartbeats.
const heartbeatInterval = 2 * time.Second

// maxDiskTexts bounds the paths of a server's disks, and their problems, in bytes: so a heartbeat
// with the most disks and conditions still has room for usage.
const maxDiskTexts = 128 << 10

// maxBusyDisks bounds the disks that a heartbeat reports as used by clients.
const maxBusyDisks = 1024

// registrar registers this node and its disks with the metadata service, and sends heartbeats.
type registrar struct {
	client     metapb.MetadataClient
	node       *metapb.Node
	rack       atomic.Pointer[string] // replaces the rack of node; nil: none
	cluster    block.ClusterID
	settings   *metapb.ServerSettings
	disks      func() []replica.Report
	readiness  func() error               // nil: always ready
	conditions func() []*metapb.Condition // called by run only
	busy       func() []block.DiskID      // likewise; may be nil
	traffic    *trafficMeter              // used by run only; may be nil
	log        *slog.Logger
	changed    chan struct{} // capacity 1: report now
	usage      usageReport   // used by run only
	ports      portWatch
	freezes    freezeWatch

	locations func([]replica.Report) map[string]*metapb.DiskLocation // may be nil
	slowness  func() ([]*metapb.Wait, []*metapb.VolumeLatency)       // called by run only; may be nil
}

// reportNow triggers an immediate heartbeat. It does not block.
func (r *registrar) reportNow() {
	select {
	case r.changed <- struct{}{}:
	default:
	}
}

// register announces this process until it is accepted or refused.
func (r *registrar) register(ctx context.Context) error {
	return apiclient.Retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		err := r.announce(call)
		if apiclient.Transient(err) && ctx.Err() == nil {
			r.log.Warn("cannot register this node with the metadata service; retrying", "node", r.node.GetName(), "err", err)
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
	if rack := r.rack.Load(); rack != nil {
		in.Node = proto.CloneOf(r.node)
		in.Node.Rack = *rack
	}
	in.Disks, in.MaxFileSizes = describeDisks(disks)
	in.Traits, in.Locations = traitsOf(r.node.GetName(), disks), r.locate(disks)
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

// traitsOf returns the traits of the online disks, by id.
func traitsOf(node string, disks []replica.Report) map[string]*metapb.DiskTraits {
	traits := map[string]*metapb.DiskTraits{}
	for _, d := range disks {
		if d.Online {
			traits[d.ID.String()] = &metapb.DiskTraits{Type: d.Type, FileSystem: fileSystemID(node, d.Device)}
		}
	}
	return traits
}

// troublesOf returns the totals of the disks that have had errors, and the disks that are hung or
// slow, by id.
func troublesOf(disks []replica.Report) (map[string]*metapb.DiskErrors, map[string]metapb.Disk_Impairment) {
	totals, impaired := map[string]*metapb.DiskErrors{}, map[string]metapb.Disk_Impairment{}
	for _, d := range disks {
		if n := d.Integrity; !d.ID.IsZero() && n.CorruptBlocks+n.DamagedPages+n.ReadErrors > 0 {
			totals[d.ID.String()] = &metapb.DiskErrors{CorruptBlocks: n.CorruptBlocks, DamagedPages: n.DamagedPages, ReadErrors: n.ReadErrors}
		}
		if d.Hung {
			impaired[d.ID.String()] = metapb.Disk_HUNG
		} else if d.Slow {
			impaired[d.ID.String()] = metapb.Disk_SLOW
		}
	}
	return totals, impaired
}

// run sends heartbeats until ctx ends.
func (r *registrar) run(ctx context.Context) {
	tick := time.NewTicker(heartbeatInterval)
	defer tick.Stop()
	lastOK := true
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-r.changed:
		}
		err := r.send(ctx)
		if err != nil && lastOK && ctx.Err() == nil {
			r.log.Warn("cannot send heartbeats to the metadata service", "node", r.node.GetName(), "err", err)
		}
		lastOK = err == nil // log only the first of consecutive failures
	}
}

func (r *registrar) send(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	disks := r.disks()
	in := &metapb.ReportDisksRequest{Node: r.node.GetName(), Process: r.node.GetProcess(), Conditions: r.conditions()}
	in.Disks, in.MaxFileSizes = describeDisks(disks)
	in.Traits, in.Locations = traitsOf(r.node.GetName(), disks), r.locate(disks)
	in.Errors, in.Impairments = troublesOf(disks)
	in.ReplicaPorts, in.MtuMismatches = r.ports.report()
	in.Settings = r.settings
	in.BusyDisks, in.FreezeAges = r.busyDisks(), r.freezes.ages(time.Now())
	in.Unready = r.readiness != nil && r.readiness() != nil
	if r.traffic != nil {
		r.traffic.addTo(in, time.Now())
	}
	if r.slowness != nil {
		waits, volumes := r.slowness()
		addSlowness(in, disks, waits, volumes)
	}
	r.usage.addTo(in, disks)
	in.SentAt = time.Now().UnixNano()
	out, err := r.client.ReportDisks(ctx, in)
	r.ports.ask(out.GetProbeNodes())
	if err == nil && r.usage.answered(out.GetUsageVersion()) {
		r.reportNow()
	}
	if errors.Is(err, block.ErrNotFound) { // metadata was restored, or a previous process registered late
		err = r.announce(ctx)
	}
	return err
}

func (r *registrar) locate(disks []replica.Report) map[string]*metapb.DiskLocation {
	if r.locations == nil {
		return nil
	}
	return r.locations(disks)
}

func (r *registrar) busyDisks() (ids []string) {
	if r.busy == nil {
		return nil
	}
	for _, id := range r.busy() {
		ids = append(ids, id.String())
	}
	return ids[:min(len(ids), maxBusyDisks)]
}

// diskTo converts a disk report for the API. The leader fills in the node.
func diskTo(r replica.Report) *metapb.Disk {
	d := &metapb.Disk{
		Id: r.ID.String(), Path: r.Path, Capacity: r.Capacity, Available: r.Available,
		State: metapb.Disk_FAILED, Problem: metapb.TruncateText(r.Problem), IoMode: r.Mode, Reflink: r.Reflink,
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
