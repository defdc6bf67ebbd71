package metadata

import (
	"iter"
	"maps"
	"slices"
	"sort"

	"github.com/benbjohnson/immutable"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// View is the whole state at one log index. It is immutable and safe for concurrent readers.
// Holding it keeps that version of the state in memory.
type View struct {
	index     uint64
	epoch     uint64
	cluster   *metapb.InitCluster
	rebalance *metapb.RebalanceSettings // nil until an operator changes them
	security  *metapb.Security          // nil while TLS is off
	settings  *metapb.ClusterSettings   // nil until they change

	nodes        *immutable.SortedMap[string, *metapb.Node]
	disks        *immutable.SortedMap[block.DiskID, disk]
	numbered     []block.DiskID // the disk with number n at n-1; only grows
	volumes      *immutable.SortedMap[block.VolumeID, *volume]
	names        *immutable.SortedMap[string, block.VolumeID]         // of exactly the volumes
	busy         *immutable.SortedMap[block.VolumeID, *volume]        // exactly the volumes that are busy
	deleted      *immutable.SortedMap[deletion, *metapb.Volume]       // exactly the deleted volumes
	preallocated *immutable.SortedMap[block.VolumeID, *metapb.Volume] // exactly those, unless deleted
	claimants    *immutable.SortedMap[claimant, struct{}]             // of exactly the volumes with a claim
	descents     *immutable.SortedMap[descent, struct{}]              // of exactly the volumes with a source
	groups       *immutable.SortedMap[string, block.VolumeID]         // of exactly the members of group snapshots
	tombstones   *immutable.SortedMap[block.VolumeID, uint64]
	consumers    *immutable.SortedMap[string, *metapb.Consumer]
	outages      *immutable.SortedMap[string, *metapb.Outage] // of the nodes that are recorded as down
	events       ring
	archive      archive // of the events that have left the ring
	level        rules   // the highest of the commands that made this state
	totals       totals
}

// totals are sums over the volumes.
type totals struct {
	demand      placement.Demand                                  // of volumes not restricted to a rack
	pinned      *immutable.SortedMap[string, placement.Demand]    // of restricted volumes, by rack; never zero
	typed       *immutable.SortedMap[typedRack, placement.Demand] // the part of both that needs a disk type; never zero
	attachedAt  *immutable.SortedMap[string, int]                 // attachments by node; never zero
	attachments int
}

// typedRack is the disks of one type in a rack or, if rack is empty, in the cluster.
type typedRack struct{ diskType, rack string }

// disk is a disk with its number.
type disk struct {
	*metapb.Disk
	number diskNumber
}

// diskNumber stands for a disk in extent groups; 0 is none.
type diskNumber uint32

// replicas are the disks of an extent group, padded with 0. It is a 12-byte value rather than a
// slice because a cluster can have a million groups.
type replicas [placement.MaxReplicas]diskNumber

// volume is the complete state of a volume. Like everything in a View it is immutable: a command
// stores a modified copy.
type volume struct {
	*metapb.Volume
	id           block.VolumeID
	grant        *metapb.Grant        // nil: never granted; no node: the primary was removed
	records      []*metapb.Replica    // by disk id
	attachments  []*metapb.Attachment // by node
	extentGroups *extentGroups
	move         *metapb.Move // nil: none; it applies to every extent group that it lists
}

// unserved reports whether a volume has no primary that could confirm anything:
// it was never granted, or the node was removed.
func (v *volume) unserved() bool { return v.grant.GetNode() == "" }

// Index is the log index of the last command applied, 0 before the first.
func (v *View) Index() uint64 { return v.index }

// Epoch is the metadata epoch: 0 at first, and higher after each quorum recovery.
func (v *View) Epoch() uint64 { return v.epoch }

// Cluster is what InitCluster set, nil before.
func (v *View) Cluster() *metapb.InitCluster { return v.cluster }

// Geometry is the cluster's; the zero Geometry before InitCluster.
func (v *View) Geometry() block.Geometry {
	return block.Geometry{ExtentSize: v.cluster.GetExtentSize()}
}

// Node is the node of a name, nil if there is none. Up and SeenAt are never set: the leader alone knows them.
func (v *View) Node(name string) *metapb.Node {
	n, _ := v.nodes.Get(name)
	return n
}

// Nodes are all nodes by name.
func (v *View) Nodes() []*metapb.Node { return slices.Collect(values(v.nodes)) }

// Disk is the disk of an id, nil if there is none.
func (v *View) Disk(id block.DiskID) *metapb.Disk {
	d, _ := v.disks.Get(id)
	return d.Disk
}

// Disks are all disks by id.
func (v *View) Disks() []*metapb.Disk {
	all := make([]*metapb.Disk, 0, v.disks.Len())
	for d := range values(v.disks) {
		all = append(all, d.Disk)
	}
	return all
}

// DisksByNumber are the ids of all disks, in the order of the numbers by which extent groups name them.
func (v *View) DisksByNumber() iter.Seq[block.DiskID] { return slices.Values(v.numbered) }

// lookup returns the live volume of an id, or else one without a message, records or extent groups.
func (v *View) lookup(id block.VolumeID) *volume {
	if vol, ok := v.volumes.Get(id); ok {
		return vol
	}
	return &volume{extentGroups: noExtentGroups}
}

// noExtentGroups can be shared, because every change makes a copy.
var noExtentGroups = newExtentGroups()

// lookupText is like lookup, for an id that the state holds as text.
func (v *View) lookupText(text string) *volume {
	id, _ := parseVolume(text)
	return v.lookup(id)
}

// matching yields the volumes of a tree that match, by id.
func matching(volumes *immutable.SortedMap[block.VolumeID, *volume], match func(*volume) bool) iter.Seq[*metapb.Volume] {
	return func(yield func(*metapb.Volume) bool) {
		for vol := range values(volumes) {
			if match(vol) && !yield(vol.Volume) {
				return
			}
		}
	}
}

// Volume is the live volume of an id, nil if there is none.
func (v *View) Volume(id block.VolumeID) *metapb.Volume { return v.lookup(id).Volume }

// VolumeByName is the live volume of a name, nil if there is none.
func (v *View) VolumeByName(name string) *metapb.Volume {
	if id, ok := v.names.Get(name); ok {
		return v.Volume(id)
	}
	return nil
}

// Position is a place in the order of (name, id), which pages of volumes follow.
type Position struct {
	Name string
	ID   block.VolumeID
}

// Volumes returns up to limit live volumes after a position, in order; limit 0 means all. The zero
// Position precedes the first volume. A volume that exists throughout a listing appears on exactly
// one page.
func (v *View) Volumes(after Position, limit int) []*metapb.Volume {
	return v.Select(after, limit, func(*metapb.Volume) bool { return true })
}

// Select is like Volumes but returns only volumes for which keep is true. It may scan all volumes
// after the position.
func (v *View) Select(after Position, limit int, keep func(*metapb.Volume) bool) []*metapb.Volume {
	var page []*metapb.Volume
	it := v.names.Iterator()
	for it.Seek(after.Name); !it.Done() && (limit <= 0 || len(page) < limit); {
		name, id, _ := it.Next()
		if vol := v.Volume(id); (name != after.Name || id.Compare(after.ID.UUID) > 0) && keep(vol) {
			page = append(page, vol)
		}
	}
	return page
}

// VolumeCount is how many live volumes there are, snapshots among them.
func (v *View) VolumeCount() int { return v.volumes.Len() }

// AttachmentCount is how many attachments there are.
func (v *View) AttachmentCount() int { return v.totals.attachments }

// Grant is a volume's current grant, nil if it was never granted or is not live.
func (v *View) Grant(id block.VolumeID) *metapb.Grant { return v.lookup(id).grant }

// ReplicaRecords returns a volume's replica records by disk id, including those that no longer hold data.
// See also Replicas.
func (v *View) ReplicaRecords(id block.VolumeID) []*metapb.Replica { return v.lookup(id).records }

// Degraded yields the volumes with an out-of-sync replica, by id.
func (v *View) Degraded() iter.Seq[*metapb.Volume] {
	return matching(v.busy, func(vol *volume) bool {
		return slices.ContainsFunc(vol.records, func(m *metapb.Replica) bool { return v.behind(vol, m) })
	})
}

// Attachments are a volume's attachments by node, with their tokens.
func (v *View) Attachments(id block.VolumeID) []*metapb.Attachment {
	return v.lookup(id).attachments
}

// Attachment is the attachment of a volume to a node, with its token, nil if there is none.
func (v *View) Attachment(id block.VolumeID, node string) *metapb.Attachment {
	return v.lookup(id).attachedTo(node)
}

// Load is how many volumes are attached to a node.
func (v *View) Load(node string) int {
	n, _ := v.totals.attachedAt.Get(node)
	return n
}

// Consumer is the consumer of a name, nil if none was registered.
func (v *View) Consumer(name string) *metapb.Consumer {
	c, _ := v.consumers.Get(name)
	return c
}

// MaxVolumes is a node's attachment limit.
func (v *View) MaxVolumes(node string) int64 { return maxVolumes(v.Consumer(node)) }

// Consumers are all consumers by name.
func (v *View) Consumers() []*metapb.Consumer { return slices.Collect(values(v.consumers)) }

// KnowsRack reports whether a node or a consumer is in a rack.
func (v *View) KnowsRack(rack string) bool {
	for n := range values(v.nodes) {
		if n.Rack == rack {
			return true
		}
	}
	for c := range values(v.consumers) {
		if c.Rack == rack {
			return true
		}
	}
	return false
}

// ExtentGroup returns an extent group of a volume, or nil if it is not allocated.
func (v *View) ExtentGroup(id block.VolumeID, index block.GroupIndex) *metapb.ExtentGroup {
	if r, allocated := v.lookup(id).extentGroups.Get(index); allocated {
		return v.extentGroup(index, r)
	}
	return nil
}

// ExtentGroups yields the allocated extent groups of a volume by index, building each on demand.
func (v *View) ExtentGroups(id block.VolumeID) iter.Seq[*metapb.ExtentGroup] {
	return func(yield func(*metapb.ExtentGroup) bool) {
		for index, r := range entries(v.lookup(id).extentGroups) {
			if !yield(v.extentGroup(index, r)) {
				return
			}
		}
	}
}

func (v *View) extentGroup(index block.GroupIndex, r replicas) *metapb.ExtentGroup {
	group := &metapb.ExtentGroup{Index: uint32(index), Disks: make([]string, 0, len(r))}
	for _, n := range r {
		if n != 0 {
			group.Disks = append(group.Disks, v.numbered[n-1].String())
		}
	}
	return group
}

// ExtentGroupCount is the number of allocated extent groups of a volume.
func (v *View) ExtentGroupCount(id block.VolumeID) int { return v.lookup(id).extentGroups.Len() }

// AllocatedExtents is the number of extents in a volume's allocated extent groups.
func (v *View) AllocatedExtents(id block.VolumeID) int64 {
	vol := v.lookup(id)
	if vol.extentGroups.Len() == 0 {
		return 0
	}
	g := v.Geometry()
	allocated := int64(vol.extentGroups.Len()) * block.ExtentsPerGroup
	last := g.ExtentGroups(vol.WantedSize) - 1
	if _, ok := vol.extentGroups.Get(block.GroupIndex(last)); ok {
		allocated -= (last+1)*block.ExtentsPerGroup - g.Extents(vol.WantedSize)
	}
	return allocated
}

// Map is the whole map of a volume, nil if it is not live. Its attachments
// carry digests, never tokens.
func (v *View) Map(id block.VolumeID) *metapb.VolumeMap {
	return v.mapWith(id, slices.AppendSeq(make([]*metapb.ExtentGroup, 0, v.ExtentGroupCount(id)), v.ExtentGroups(id)))
}

// ExtentGroupMap is Map without the other extent groups.
func (v *View) ExtentGroupMap(id block.VolumeID, index block.GroupIndex) *metapb.VolumeMap {
	if group := v.ExtentGroup(id, index); group != nil {
		return v.mapWith(id, []*metapb.ExtentGroup{group})
	}
	return v.mapWith(id, nil)
}

func (v *View) mapWith(id block.VolumeID, listed []*metapb.ExtentGroup) *metapb.VolumeMap {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return nil
	}
	m := &metapb.VolumeMap{Index: v.index, Volume: vol.Volume, Grant: vol.grant, Replicas: v.flaggedReplicas(vol), Move: v.activeMove(vol)}
	m.Checksums, m.ExtentGroups, m.LacksExtentGroups = vol.Policy.WantsChecksums(), listed, v.lacksExtentGroups(vol)
	m.MovesBatches = m.Move != nil && v.StoredLevel() >= batchLevel // unlike Level, it cannot fall before the commit
	m.Planned, m.Stamps = true, true                                // a primary of 0.5.0 reads them
	for _, a := range vol.attachments {
		m.Attachments = append(m.Attachments, WithoutToken(a))
	}
	for made := range v.pendingClones(vol) {
		m.PendingClones = append(m.PendingClones, &metapb.PendingClone{
			Volume: made.Volume, Generation: made.grant.GetGeneration(), MayMarkOut: made.reverting(), Baselines: v.baselinesFor(vol, made),
			MayOmitFailed: v.StoredLevel() >= omissionLevel,
		})
	}
	return m
}

// Tombstone is the index at which the volume of an id was deleted; ok is false if none was.
func (v *View) Tombstone(id block.VolumeID) (index uint64, ok bool) { return v.tombstones.Get(id) }

// Tombstones are the ids of all purged volumes, each with the index of its Tombstone.
func (v *View) Tombstones() iter.Seq2[block.VolumeID, uint64] { return entries(v.tombstones) }

// Events returns the events with an index above after, in order. ok is false if some of them were
// discarded; the caller must then reread the state.
func (v *View) Events(after uint64) (events []*metapb.Event, ok bool) {
	if after < v.events.forgotten {
		return nil, false
	}
	kept := slices.Clip(v.events.kept)
	return kept[sort.Search(len(kept), func(i int) bool { return kept[i].Index > after }):], true
}

// ForgottenEvents is the lowest index after which all events are kept.
func (v *View) ForgottenEvents() uint64 { return v.events.forgotten }

// Provisioned is the total size of all volumes in bytes, counting every replica.
func (v *View) Provisioned() int64 { return v.ProvisionedSizes().Total() }

// ProvisionedSizes returns the provisioned sizes by replica count, rack and disk type.
func (v *View) ProvisionedSizes() placement.Provisioned {
	p := placement.Provisioned{Free: v.totals.demand, Racks: maps.Collect(entries(v.totals.pinned)), Types: map[string]placement.Provisioned{}}
	for key, d := range entries(v.totals.typed) {
		of, ok := p.Types[key.diskType]
		if !ok {
			of.Racks = map[string]placement.Demand{}
		}
		if key.rack == "" {
			of.Free = d
		} else {
			of.Racks[key.rack] = d
		}
		p.Types[key.diskType] = of
	}
	return p
}

// CapacityFor is the space that can still be provisioned under a policy: in a rack or, if rack is
// empty, wherever the policy allows.
func (v *View) CapacityFor(p *metapb.Policy, rack string) placement.Capacity {
	return v.placementView().CapacityFor(v.ProvisionedSizes(), p, rack)
}

// RackOf is a volume's rack, placement.Request.Rack: the one it was created
// for, else that of its replicas, empty if it has none.
func (v *View) RackOf(id block.VolumeID) string {
	if rack := v.Volume(id).GetRack(); rack != "" {
		return rack
	}
	for _, m := range v.ReplicaRecords(id) {
		if n := v.Node(v.diskOf(m).GetNode()); n != nil {
			return n.Rack
		}
	}
	return ""
}

func (v *View) placementView() placement.Cluster {
	return placement.Cluster{Nodes: v.Nodes(), Disks: v.Disks(), Overcommit: v.cluster.GetOvercommit()}
}
