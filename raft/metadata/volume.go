package metadata

import (
	"cmp"
	"fmt"
	"time"

	"github.com/benbjohnson/immutable"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// createVolume creates a volume, snapshot or clone. group is nil unless it is a member of one.
func (d *draft) createVolume(c *metapb.CreateVolume, group *metapb.SnapshotGroup) (*metapb.Volume, error) {
	id, err := parseVolume(c.Id)
	if err != nil {
		return nil, err
	}
	if err := ValidateName(c.Name); err != nil {
		return nil, err
	}
	if err := block.ValidateSize(c.Size); err != nil && (c.Size != 0 || c.Source == "") {
		return nil, fmt.Errorf("volume %q: %w", c.Name, err)
	}
	if err := cmp.Or(c.Policy.Validate(), checkOptionalRack(c.Rack), checkClaim(c.Claim), checkNewLoad(c), checkText("a flush or a series", c.Flush.GetProblem(), c.BackupSeries)); err != nil {
		return nil, fmt.Errorf("volume %q: %w", c.Name, err)
	}
	if old := d.VolumeByName(c.Name); old != nil {
		return old, sameVolume(old, c)
	}
	if old := d.Volume(id); old != nil {
		return nil, fmt.Errorf("%w: volume id %s belongs to volume %q", block.ErrExists, id, old.Name)
	}
	if at, ok := d.Tombstone(id); ok {
		return nil, fmt.Errorf("%w: volume id %s belonged to a volume that was deleted at index %d", block.ErrExists, id, at)
	}
	source, err := d.sourceOf(c)
	if err != nil {
		return nil, fmt.Errorf("volume %q: %w", c.Name, err)
	}
	v := &volume{id: id, extentGroups: newExtentGroups(), Volume: &metapb.Volume{
		Id: c.Id, Name: c.Name, Size: c.Size, WantedSize: c.Size, Policy: proto.CloneOf(c.Policy),
		Version: 1, CacheEpoch: 1, CreatedAt: d.time, Rack: c.Rack, Format: metapb.Volume_NONE, Snapshot: c.Snapshot,
		Claim: proto.CloneOf(c.Claim), Load: proto.CloneOf(c.Load), Created: d.logPosition(),
	}}
	if source != nil {
		v.Size = cmp.Or(c.Size, source.WantedSize)
		v.WantedSize, v.Source = v.Size, &metapb.Source{VolumeId: source.Id, VolumeName: source.Name, Pending: true}
		v.Source.Flush, v.Source.Group = proto.CloneOf(c.Flush), proto.CloneOf(group)
		d.joinSeries(v, c.BackupSeries)
		if d.rules.plansMoves() {
			v.Family = d.family(source).String()
		}
	}
	if !v.Snapshot {
		if err := d.checkCreate(d.ProvisionedSizes(), v.Policy, pinnedTo(v.Policy, v.Rack), v.Size); err != nil {
			return nil, fmt.Errorf("volume %q: %w", v.Name, err)
		}
	}
	d.setComplete(v, source == nil || source.Integrity.GetComplete())
	d.names = d.names.Set(v.Name, id)
	d.store(v)
	d.account(v)
	d.emitVolume(VolumeCreated, v, "", "%s %q of %d bytes was created", kindOf(v.Volume), v.Name, v.Size)
	if source != nil {
		d.requestClone(source, v)
	}
	return d.Volume(id), nil
}

// kindOf returns "volume" or "snapshot", for messages.
func kindOf(v *metapb.Volume) string {
	if v.GetSnapshot() {
		return "snapshot"
	}
	return "volume"
}

// pinnedTo returns the rack that must hold all replicas of a volume, or "" if there is none.
func pinnedTo(p *metapb.Policy, rack string) string {
	if p.GetAccess() == metapb.Policy_SAME_RACK {
		return rack
	}
	return ""
}

// account adds a volume to the indexes and to the totals.
func (d *draft) account(v *volume) {
	d.reindex(v, v)
	d.addProvisioned(v.Volume, v.WantedSize)
	for _, a := range v.attachments {
		d.countAttachment(a.Node, 1)
	}
}

// addProvisioned adds bytes, which may be negative, to the provisioned space. Snapshots are
// read-only and do not count, nor do deleted volumes.
func (d *draft) addProvisioned(v *metapb.Volume, bytes int64) {
	if v.Snapshot || v.Deletion != nil {
		return
	}
	p := v.Wanted()
	rack := pinnedTo(p, v.Rack)
	if rack == "" {
		d.totals.demand[p.Replicas] += bytes
	} else {
		d.totals.pinned = addDemand(d.totals.pinned, rack, p.Replicas, bytes)
	}
	if p.DiskType != "" {
		d.totals.typed = addDemand(d.totals.typed, typedRack{p.DiskType, rack}, p.Replicas, bytes)
	}
}

func addDemand[K comparable](sums *immutable.SortedMap[K, placement.Demand], key K, replicas uint32, bytes int64) *immutable.SortedMap[K, placement.Demand] {
	sum, _ := sums.Get(key)
	if sum[replicas] += bytes; sum == (placement.Demand{}) {
		return sums.Delete(key)
	}
	return sums.Set(key, sum)
}

// sameVolume returns ErrExists, naming each difference, unless an existing volume matches a create
// command with its name. The rack is compared only if the volume is confined to one.
func sameVolume(v *metapb.Volume, c *metapb.CreateVolume) error {
	var differs differences
	differs.add("kind", kindOf(v), kindOf(&metapb.Volume{Snapshot: c.Snapshot}))
	differs.add("source", cmp.Or(v.GetSource().GetVolumeId(), "none"), cmp.Or(c.Source, "none"))
	differs.add("origin", cmp.Or(v.Load.Content(), "none"), cmp.Or(c.Load.Content(), "none"))
	if (c.Size != 0 || c.Source == "") && c.Load.GetStandby() == nil { // a standby grows with its source
		differs.add("size", fmt.Sprint(v.WantedSize), fmt.Sprint(c.Size))
	}
	if s, requested := v.Load.GetStandby(), c.Load.GetStandby(); s != nil && requested != nil {
		differs.add("interval", time.Duration(s.Interval).String(), time.Duration(requested.Interval).String())
	}
	differs.addPolicy(v.Wanted().Differences(c.Policy))
	if c.Rack != "" && v.Policy.Access == metapb.Policy_SAME_RACK {
		differs.add("rack", v.Rack, c.Rack)
	}
	if differs == nil {
		return nil
	}
	return fmt.Errorf("%w: volume %q has %s: use another name, or request the same settings", block.ErrExists, v.Name, differs)
}

func (d *draft) resizeVolume(c *metapb.ResizeVolume) (*metapb.Volume, error) {
	v, err := d.find(c.Id)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(v.finished(), v.usable()); err != nil {
		return nil, err
	}
	if err := block.ValidateSize(c.Size); err != nil {
		return nil, fmt.Errorf("volume %q: %w", v.Name, err)
	}
	if c.Size < v.WantedSize {
		return nil, fmt.Errorf("%w: shrinking is not supported: volume %q has %d bytes, and %d were requested",
			block.ErrInvalid, v.Name, v.WantedSize, c.Size)
	}
	if c.Size == v.WantedSize {
		return v.Volume, nil
	}
	if v.Snapshot {
		return nil, fmt.Errorf("%w: snapshot %q cannot be resized: create a larger volume from it", block.ErrReadOnly, v.Name)
	}
	return d.grow(v, c.Size)
}

// grow requests a larger size for a volume.
func (d *draft) grow(v *volume, size int64) (*metapb.Volume, error) {
	// A pending clone would end up smaller than its source.
	if err := d.checkNoPendingClones(v, block.ErrUnavailable); err != nil {
		return nil, err
	}
	more, topology, rack := size-v.WantedSize, d.placementView(), pinnedTo(v.Policy, v.Rack)
	if d.rules.replacesHardware() { // the volume can allocate while a disk awaits its replacement
		topology = topology.WithStandIn(v.Wanted(), rack)
	}
	if err := topology.CheckGrowth(d.ProvisionedSizes(), v.Wanted(), rack, more); err != nil {
		return nil, fmt.Errorf("growing volume %q: %w", v.Name, err)
	}
	next := v.changed()
	next.WantedSize = size
	d.addProvisioned(next.Volume, more)
	if v.unserved() {
		next.Size = size
		d.emitVolume(VolumeGrown, next, "", "volume %q grew from %d to %d bytes", v.Name, v.Size, next.Size)
	} else {
		d.emitVolume(VolumeResizeRequested, next, v.grant.Node, "volume %q is growing from %d to %d bytes", v.Name, v.Size, next.WantedSize)
	}
	return d.store(next), nil
}

func (d *draft) deleteVolume(c *metapb.DeleteVolume) error {
	id, err := parseVolume(c.Id)
	if err != nil {
		return err
	}
	d.cancelOwnSnapshots(id)
	switch v, ok := d.volumes.Get(id); {
	case !ok, v.deleted():
		return nil
	case v.group() != nil:
		return d.deleteMember(v, c)
	case c.PurgeAt != 0 && v.retainable():
		return cmp.Or(d.checkDetached(v), d.checkNoPendingClones(v, block.ErrInUse), v.seenAt(c.Version), d.softDelete(v, c.PurgeAt))
	default:
		return d.deleteOne(v, c.Version)
	}
}

// checkDetached refuses to delete a volume that a consumer uses.
func (d *draft) checkDetached(v *volume) error {
	held := v.users()
	if d.rules.deletesWhileDetaching() {
		held = v.lastingUsers()
	}
	if len(held) > 0 && !v.Loading() { // a loader does not count, since it may have been killed
		return fmt.Errorf("%w: volume %q is attached to %s: detach it first", block.ErrInUse, v.Name, nodesOf(held))
	}
	return nil
}

// deleteOne removes a volume that is not in use. Unless version is 0, the volume must have it.
func (d *draft) deleteOne(v *volume, version uint64) error {
	if err := d.checkDetached(v); err != nil {
		return err
	}
	stale := v.seenAt(version)
	if v.Standby() != nil && !v.Load.Suspended {
		d.deleteRounds(v, "")
		v = d.lookup(v.id)
	}
	if err := cmp.Or(d.checkNoPendingClones(v, block.ErrInUse), d.checkNotApplied(v), d.checkNotKept(v), stale); err != nil {
		return err
	}
	d.remove(v)
	return nil
}

// remove deletes a volume that has no pending clones.
func (d *draft) remove(v *volume) {
	for _, a := range v.attachments {
		d.countAttachment(a.Node, -1)
	}
	d.cancelClone(v)
	d.leaveFamily(v)
	d.volumes, d.names = d.volumes.Delete(v.id), d.names.Delete(v.Name)
	d.reindex(v, nil)
	d.tombstones = d.tombstones.Set(v.id, d.index)
	d.addProvisioned(v.Volume, -v.WantedSize)
	d.emitVolume(VolumeDeleted, v, v.grant.GetNode(), "volume %q was deleted", v.Name)
}

// find parses an id and returns its live volume.
func (d *draft) find(text string) (*volume, error) {
	id, err := parseVolume(text)
	if err != nil {
		return nil, err
	}
	v, ok := d.volumes.Get(id)
	if ok {
		return v, nil
	}
	if at, ok := d.Tombstone(id); ok {
		return nil, fmt.Errorf("%w: volume %s was deleted at index %d", block.ErrNotFound, id, at)
	}
	return nil, fmt.Errorf("%w: no volume %s", block.ErrNotFound, id)
}

// findFinished is like find, but refuses a volume that is pending or closed.
func (d *draft) findFinished(text string) (*volume, error) {
	v, err := d.find(text)
	if err != nil {
		return nil, err
	}
	return v, v.finished()
}

// changed returns a copy to modify, at the next version. Slices and trees are
// still shared with v and must be replaced, not written to.
func (v *volume) changed() *volume {
	next := *v
	next.Volume = proto.CloneOf(v.Volume)
	next.Version++
	return &next
}

// store saves a changed volume in the draft.
func (d *draft) store(v *volume) *metapb.Volume {
	old, _ := d.volumes.Get(v.id)
	d.volumes = d.volumes.Set(v.id, v)
	d.reindex(cmp.Or(old, v), v)
	return v.Volume
}
