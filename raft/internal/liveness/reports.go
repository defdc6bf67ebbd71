package liveness

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Usage is the space that each image takes, as heartbeats reported it to this leader. See "Usage
// reports" in DESIGN.md. The zero value is empty.
type Usage struct {
	mu       sync.Mutex
	images   map[string]map[string]imageSpace // by disk id and volume id
	versions map[string]uint64                // by node
	revision uint64
}

type imageSpace struct {
	used   int64              // shared blocks included
	detail *metapb.ImageUsage // nil: not measured

	preallocation *metapb.Preallocation // nil: none
}

// Apply records the contents of a heartbeat and returns the version of the node's usage after it.
func (u *Usage) Apply(v *metadata.View, in *metapb.ReportDisksRequest) uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	node, base := in.GetNode(), in.GetUsageBase()
	if base != 0 && base != u.versions[node] {
		return u.versions[node]
	}
	if u.images == nil {
		u.images, u.versions = map[string]map[string]imageSpace{}, map[string]uint64{}
	}
	for _, c := range in.GetContents() {
		d := query.Disk(v, c.GetDiskId())
		if d.GetNode() != node {
			continue
		}
		used := u.images[d.GetId()]
		if base == 0 || used == nil || len(c.GetUsed()) > 0 {
			u.revision++
		}
		if base == 0 || used == nil {
			used = make(map[string]imageSpace, len(c.GetUsed()))
			u.images[d.GetId()] = used
		}
		for volume, bytes := range c.GetUsed() {
			if bytes == 0 {
				delete(used, volume)
			} else {
				used[volume] = imageSpace{used: bytes, detail: wellFormed(c.GetDetails()[volume]), preallocation: c.GetPreallocations()[volume]}
			}
		}
	}
	u.versions[node] = in.GetUsageVersion()
	return in.GetUsageVersion()
}

// Revision returns a number that rises with every change.
func (u *Usage) Revision() uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.revision
}

func (u *Usage) image(volume, disk string) imageSpace {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.images[disk][volume]
}

// Used is the bytes that a volume's image takes on a disk.
func (u *Usage) Used(volume, disk string) int64 { return u.image(volume, disk).used }

// Known reports whether a disk's node has reported its usage to this leader.
func (u *Usage) Known(disk string) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.images[disk] != nil
}

// Detail returns the space of a volume's image on a disk with sharing taken into account, or nil if
// its node has not measured it. The caller must not change it.
func (u *Usage) Detail(volume, disk string) *metapb.ImageUsage { return u.image(volume, disk).detail }

// Charged is like Used, but counts shared blocks once where they have been measured.
func (u *Usage) Charged(volume, disk string) int64 { return u.image(volume, disk).charged() }

// ChargedOn returns the sum of Charged over the images of a disk.
func (u *Usage) ChargedOn(disk string) (sum int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, image := range u.images[disk] {
		sum += image.charged()
	}
	return sum
}

// ChargedByVolume returns Charged for each image of a disk, by volume id.
func (u *Usage) ChargedByVolume(disk string) map[string]int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	charged := make(map[string]int64, len(u.images[disk]))
	for id, image := range u.images[disk] {
		charged[id] = image.charged()
	}
	return charged
}

func (s imageSpace) charged() int64 {
	if s.detail != nil {
		return s.detail.GetCharged()
	}
	return s.used
}

// Preallocation returns the progress of a volume's image on a disk, or nil. The caller must not
// change it.
func (u *Usage) Preallocation(volume, disk string) *metapb.Preallocation {
	return u.image(volume, disk).preallocation
}

// Owned returns the bytes that a volume's image takes on a disk for itself, and whether the disk is
// Known. Until a preallocation reports them, they are estimated: by its exclusive bytes if a
// relative may have reflinks to it, and otherwise by its charge. Blocks that logged snapshots read
// are not exclusive, but need no copy.
func (u *Usage) Owned(v *metadata.View, volume, disk string) (bytes int64, known bool) {
	if p := u.Preallocation(volume, disk); p != nil {
		return p.GetReserved(), true
	}
	reflinked := func(id block.VolumeID) bool {
		if detail := u.Detail(id.String(), disk); detail != nil {
			return !detail.GetLogged()
		}
		return u.Used(id.String(), disk) > 0 && !v.Volume(id).GetSnapshot()
	}
	if u.Used(volume, disk) > 0 && slices.ContainsFunc(v.Relatives(query.ID(volume)), reflinked) {
		return u.Detail(volume, disk).GetExclusive(), true
	}
	return u.Charged(volume, disk), u.Known(disk)
}

// wellFormed returns d, or nil if it breaks a rule that readers rely on.
func wellFormed(d *metapb.ImageUsage) *metapb.ImageUsage {
	if min(d.GetExclusive(), d.GetPinned(), d.GetUnshared()) < 0 || d.GetCharged() < d.GetExclusive() || len(d.GetExtentGroups()) != len(d.GetGroupCharged()) {
		return nil
	}
	for i, group := range d.GetExtentGroups() {
		if d.GetGroupCharged()[i] < 0 || i > 0 && group <= d.GetExtentGroups()[i-1] {
			return nil
		}
	}
	return d
}

func (u *Usage) reset() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.images, u.versions = nil, nil
	u.revision++
}

const (
	defaultTrafficVolumes = 20
	trafficLifetime       = 5 * time.Second        // of a report: one heartbeat may be lost
	trafficSumLifetime    = 500 * time.Millisecond // of a sum that calls share
)

// Traffic is the I/O rates that heartbeats reported to this leader. See "Traffic" in DESIGN.md.
// The zero value is empty.
type Traffic struct {
	mu      sync.Mutex
	reports map[string]trafficReport // by node
	swept   time.Time                // when expired reports were last dropped

	summing sync.Mutex // guards sum. It is separate so that heartbeats do not wait for viewers
	sum     *trafficSum
}

type trafficReport struct {
	rates *metapb.NodeTraffic
	at    time.Time
}

// trafficSum combines the reports of one moment. Its messages are never changed.
type trafficSum struct {
	at      time.Time
	total   *metapb.Traffic
	silent  []string
	volumes map[string]*metapb.VolumeTraffic                           // by id
	sorted  map[metapb.GetTrafficRequest_Order][]*metapb.VolumeTraffic // filled on demand
}

// Record replaces a node's rates, which may be nil.
func (t *Traffic) Record(node string, rates *metapb.NodeTraffic, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.reports == nil {
		t.reports = map[string]trafficReport{}
	}
	if now.Sub(t.swept) >= trafficLifetime { // not for each heartbeat: that is quadratic in the nodes
		maps.DeleteFunc(t.reports, func(_ string, r trafficReport) bool { return now.Sub(r.at) >= trafficLifetime })
		t.swept = now
	}
	t.reports[node] = trafficReport{rates, now}
}

// of returns a node's rates, or nil if it has no recent ones.
func (t *Traffic) of(node string, now time.Time) *metapb.NodeTraffic {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.reports[node]; now.Sub(r.at) < trafficLifetime {
		return r.rates
	}
	return nil
}

// recentSum returns a recent sum of all reports, and its volumes in the given order.
func (t *Traffic) recentSum(v *metadata.View, nodes *Tracker, order metapb.GetTrafficRequest_Order) (*trafficSum, []*metapb.VolumeTraffic) {
	t.summing.Lock()
	defer t.summing.Unlock()
	if now := nodes.clock(); t.sum == nil || now.Sub(t.sum.at) >= trafficSumLifetime {
		t.sum = t.addUp(v.Nodes(), nodes, now)
	}
	list, ok := t.sum.sorted[order]
	if !ok {
		list = slices.Collect(maps.Values(t.sum.volumes))
		order.Sort(list)
		t.sum.sorted[order] = list
	}
	return t.sum, list
}

func (t *Traffic) addUp(registered []*metapb.Node, nodes *Tracker, now time.Time) *trafficSum {
	sum := &trafficSum{
		at: now, total: &metapb.Traffic{},
		volumes: map[string]*metapb.VolumeTraffic{}, sorted: map[metapb.GetTrafficRequest_Order][]*metapb.VolumeTraffic{},
	}
	for _, n := range registered {
		rates := t.of(n.GetName(), now)
		if rates == nil || !nodes.Up(n.GetName()) {
			sum.silent = append(sum.silent, n.GetName())
			continue
		}
		sum.total = sum.total.Plus(rates.GetTotal())
		for _, v := range rates.GetVolumes() {
			if other := sum.volumes[v.GetVolumeId()]; other != nil { // it has clients on several servers
				v = &metapb.VolumeTraffic{VolumeId: v.GetVolumeId(), Traffic: v.GetTraffic().Plus(other.GetTraffic())}
			}
			sum.volumes[v.GetVolumeId()] = v
		}
	}
	return sum
}

// AtLimit names the rate limit that a volume runs at, or is empty.
func (t *Traffic) AtLimit(v *metadata.View, nodes *Tracker, vol *metapb.Volume) string {
	if p := vol.Wanted(); p.GetIops() == 0 && p.GetThroughput() == 0 {
		return ""
	}
	sum, _ := t.recentSum(v, nodes, metapb.GetTrafficRequest_ORDER_UNSPECIFIED)
	return sum.volumes[vol.GetId()].GetTraffic().AtLimit(vol.Wanted())
}

// Summary answers a valid request of GetTraffic.
func (t *Traffic) Summary(v *metadata.View, nodes *Tracker, in *metapb.GetTrafficRequest) (*metapb.GetTrafficResponse, error) {
	sum, list := t.recentSum(v, nodes, in.GetOrder())
	if in.GetVolumeId() != "" {
		vol, _, err := query.VolumeByID(v, in.GetVolumeId())
		if err != nil {
			return nil, err
		}
		list = nil
		if only := sum.volumes[vol.GetId()]; only != nil {
			list = append(list, only)
		}
	}
	limit := min(cmp.Or(int(in.GetMaxVolumes()), defaultTrafficVolumes), metapb.MaxTrafficVolumes)
	out := &metapb.GetTrafficResponse{Total: sum.total, SilentNodes: sum.silent}
	for _, busy := range list {
		vol, id, err := query.VolumeByID(v, busy.GetVolumeId())
		if err != nil {
			continue // deleted since it was reported
		}
		out.Volumes = append(out.Volumes, &metapb.VolumeTraffic{
			VolumeId: vol.GetId(), VolumeName: vol.GetName(), Node: v.Grant(id).GetNode(), Traffic: busy.GetTraffic(),
			AtLimit: busy.GetTraffic().AtLimit(vol.Wanted()),
		})
		if len(out.Volumes) == limit {
			break
		}
	}
	return out, nil
}

// slowness is what a node's last heartbeat says about latencies, waits and resyncs. See "Latencies
// and waits" in DESIGN.md. It is replaced, never changed.
type slowness struct {
	disks   map[string]*metapb.Latency
	volumes []*metapb.VolumeLatency
	waits   []*metapb.Wait
	missing map[query.Replica]int64 // the bytes left to resync
}

func slownessOf(in *metapb.ReportDisksRequest) *slowness {
	s := &slowness{in.GetDiskLatencies(), in.GetVolumeLatencies(), in.GetWaits(), map[query.Replica]int64{}}
	for _, m := range in.GetMissingReplicas() {
		s.missing[query.Replica{Volume: query.ID(m.GetVolumeId()), Disk: m.GetDiskId()}] = max(m.GetLeft(), 0)
	}
	return s
}

// blocks reports whether a wait makes its volume count as blocked.
func (s *slowness) blocks() bool {
	return s != nil && slices.ContainsFunc(s.waits, (*metapb.Wait).GetStuck)
}

// slownessAt returns the report of a node that is up, and otherwise an empty one.
func (o *Observations) slownessAt(node string) slowness {
	if rec := o.record(node); rec.slowness != nil && o.isUp(rec) {
		return *rec.slowness
	}
	return slowness{}
}

// DiskLatency returns the latency at a disk, or nil if it is unknown.
func (o *Observations) DiskLatency(d *metapb.Disk) *metapb.Latency {
	return o.slownessAt(d.GetNode()).disks[d.GetId()]
}

// ReplicaLatencies returns the latencies that a volume's primary sees, by disk id.
func (o *Observations) ReplicaLatencies(v *metadata.View, id block.VolumeID) map[string]*metapb.Latency {
	wanted := id.String()
	for _, l := range o.slownessAt(v.Grant(id).GetNode()).volumes {
		if l.GetVolumeId() == wanted {
			return l.GetReplicas()
		}
	}
	return nil
}

// Waits returns the long waits that a node reports, if it is up.
func (o *Observations) Waits(node string) []*metapb.Wait { return o.slownessAt(node).waits }
