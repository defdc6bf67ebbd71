package storagenode

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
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
	client    metapb.MetadataClient
	node      *metapb.Node
	rack      atomic.Pointer[string] // replaces the rack of node; nil: none
	cluster   block.ClusterID
	settings  *metapb.ServerSettings
	disks     func() []replica.Report
	locations func([]replica.Report) map[string]*metapb.DiskLocation
	details   func(*metapb.ReportDisksRequest, []replica.Report) // completes a heartbeat; called by run only
	log       *slog.Logger
	changed   chan struct{} // capacity 1: report now
	usage     usageReport   // used by run only
	ports     portWatch
	freezes   freezeWatch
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
	in.Traits, in.Locations = traitsOf(r.node.GetName(), disks), r.locations(disks)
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
		if n := d.Integrity; !d.ID.IsZero() && (n.CorruptBlocks+n.DamagedPages+n.ReadErrors > 0 || d.Failure != "") {
			totals[d.ID.String()] = &metapb.DiskErrors{
				CorruptBlocks: n.CorruptBlocks, DamagedPages: n.DamagedPages, ReadErrors: n.ReadErrors,
				Failure: metapb.TruncateText(d.Failure[:min(len(d.Failure), maxDiskTexts/len(disks))]),
			}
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
	in := &metapb.ReportDisksRequest{Node: r.node.GetName(), Process: r.node.GetProcess(), Settings: r.settings}
	in.Disks, in.MaxFileSizes = describeDisks(disks)
	in.Traits, in.Locations = traitsOf(r.node.GetName(), disks), r.locations(disks)
	in.Errors, in.Impairments = troublesOf(disks)
	in.ReplicaPorts, in.MtuMismatches = r.ports.report()
	in.FreezeAges = r.freezes.ages(time.Now())
	r.details(in, disks)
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

// heartbeatDetails returns the registrar's details: what the volumes and the checks of this server observe.
func (s *Server) heartbeatDetails() func(*metapb.ReportDisksRequest, []replica.Report) {
	host := newHostChecker(&s.Config, s.disks.store.Reports, s.log)
	tracker := &conditionTracker{disks: s.disks.store.Reports, volumes: s.manager.Status}
	traffic := &trafficMeter{table: &s.traffic, sampled: time.Now()}
	shortage := &shortageMeter{times: ownThreadTimes, saturated: s.dialer.Saturated}
	return func(in *metapb.ReportDisksRequest, disks []replica.Report) {
		in.Conditions = slices.Concat(s.control.epochConditions(), s.backupConditions(), s.control.tlsConditions(),
			s.compareBootstrapFlags(s.control.geometry, s.identity.trust.Stored()),
			host.conditions(), s.disks.deviceConditions(), tracker.current())
		busy := s.manager.BusyDisks()
		in.BusyDisks, in.Unready = view.All(block.DiskID.String, busy[:min(len(busy), maxBusyDisks)]), s.Readiness() != nil
		traffic.addTo(in, time.Now())
		in.Overloaded = shortage.short(time.Now())
		s.stalls.follow(func(id block.VolumeID) string { return s.machine.View().Grant(id).GetNode() })
		relayed := s.stalls.sample(s.traffic.Progress(), s.relaysUnlimited, time.Now())
		volumes := s.manager.Status()
		in.MissingReplicas = fitting(adapt.MissingReplicas(volumes), new(maxHeartbeat/4))
		addSlowness(in, disks, append(primaryWaits(volumes), relayed...), volumeLatencies(s.manager.Latencies()))
	}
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

// announceTimeout limits how long an unreachable leader delays a shutdown.
const announceTimeout = 500 * time.Millisecond

// announceStop tells the leader that this server stops on request, so that its return does not
// count towards flapping.
func (s *Server) announceStop(ctx context.Context) error {
	select {
	case <-s.stopping:
	default:
		return nil // it has failed
	}
	if !s.control.knowsLeader() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	if _, err := s.control.client.ReportDisks(ctx, &metapb.ReportDisksRequest{Node: s.Node, Process: s.process.String(), Stopped: true}); err != nil {
		s.log.Debug("stop not announced", "err", err)
	}
	return nil
}

const (
	freezeCheckInterval = 500 * time.Millisecond
	// shortestFreeze is the time after which a primary marks a silent replica out.
	shortestFreeze = 2 * time.Second
	keptFreezes    = 4
)

// freezeWatch notices when this process did not run for a while. The leader misses such a freeze if
// nothing waits for the server meanwhile, and a new leader knows of none.
type freezeWatch struct {
	mu      sync.Mutex
	checked time.Time
	ends    []time.Time // of the last keptFreezes, the oldest first
}

func (w *freezeWatch) run(ctx context.Context) {
	w.check(time.Now())
	wait.Every(ctx, freezeCheckInterval, func() { w.check(time.Now()) })
}

func (w *freezeWatch) check(now time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.checked.IsZero() && now.Sub(w.checked) >= freezeCheckInterval+shortestFreeze {
		w.ends = append(w.ends[max(0, len(w.ends)-keptFreezes+1):], now)
	}
	w.checked = now
}

// ages returns the nanoseconds since each of the last freezes ended, the oldest first.
func (w *freezeWatch) ages(now time.Time) (ages []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, end := range w.ends {
		ages = append(ages, int64(now.Sub(end)))
	}
	return ages
}
