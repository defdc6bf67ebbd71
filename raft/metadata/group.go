package metadata

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxGroupSize limits the members of a group snapshot; see GROUPS.md.
const maxGroupSize = 64

// group returns the group snapshot that a volume is a member of, or nil.
func (v *volume) group() *metapb.SnapshotGroup { return v.GetSource().GetGroup() }

// inPartialGroup reports whether a volume is a member of a group that omits some of its volumes.
func (v *volume) inPartialGroup() bool { return len(v.group().GetOmitted()) > 0 }

// groupPrefix begins the index keys of a group's members. A name cannot contain the separator.
func groupPrefix(name string) string { return name + "\x00" }

// groupMembers returns the members of the group with a name, in id order.
func (v *View) groupMembers(name string) (members []*volume) {
	it, prefix := v.groups.Iterator(), groupPrefix(name)
	for it.Seek(prefix); !it.Done(); {
		key, id, _ := it.Next()
		if !strings.HasPrefix(key, prefix) {
			break
		}
		members = append(members, v.lookup(id))
	}
	return members
}

// Group returns the members of the group snapshot with a name, in the order of their sources'
// names, or nil if there is no such group.
func (v *View) Group(name string) (members []*metapb.Volume) {
	for _, m := range v.groupMembers(name) {
		members = append(members, m.Volume)
	}
	slices.SortStableFunc(members, func(a, b *metapb.Volume) int { return cmp.Compare(a.Source.VolumeName, b.Source.VolumeName) })
	return members
}

// createGroup creates a pending snapshot of each source, or returns the group that exists.
func (d *draft) createGroup(c *metapb.CreateGroup) (*metapb.CutGroupResponse, error) {
	if err := checkNewGroup(c); err != nil {
		return nil, err
	}
	if old := d.Group(c.Name); old != nil {
		return &metapb.CutGroupResponse{Snapshots: old}, sameGroup(old, c)
	}
	g := &metapb.SnapshotGroup{Id: c.Id, Name: c.Name, Size: uint32(len(c.Members) + len(c.Omitted)), Omitted: c.Omitted}
	for _, m := range c.Members {
		source, err := d.find(m.GetSourceId())
		if err == nil {
			err = d.createSnapshot(source, m.SnapshotId, d.memberName(c.Name, source, m.SnapshotId), m.Flush, g)
		}
		if err != nil {
			return nil, fmt.Errorf("group snapshot %q: %w", c.Name, err)
		}
	}
	err := d.completeGroup(c.Name, new(volume)) // if no source has a primary
	return &metapb.CutGroupResponse{Snapshots: d.Group(c.Name)}, err
}

func checkNewGroup(c *metapb.CreateGroup) error {
	if err := checkGroupName(c.GetId(), c.GetName()); err != nil {
		return err
	}
	if n := len(c.Members) + len(c.Omitted); len(c.Members) == 0 || n > maxGroupSize {
		return fmt.Errorf("%w: a group snapshot has 1 to %d volumes, not %d", block.ErrInvalid, maxGroupSize, n)
	}
	for i, m := range c.Members {
		if slices.ContainsFunc(c.Members[:i], func(o *metapb.CreateGroup_Member) bool { return o.GetSourceId() == m.GetSourceId() }) {
			return fmt.Errorf("%w: group snapshot %q names volume %.40s twice", block.ErrInvalid, c.Name, m.GetSourceId())
		}
	}
	return nil
}

func checkGroupName(id, name string) error {
	_, err := parseID("group snapshot", id)
	return cmp.Or(err, checkName("group snapshot's name", name, maxName, controlButSpace))
}

// sameGroup returns ErrExists unless an existing group has exactly the sources of a command.
func sameGroup(members []*metapb.Volume, c *metapb.CreateGroup) error {
	var names []string
	same := len(members) == len(c.Members)
	for _, m := range members {
		names = append(names, m.Source.VolumeName)
		same = same && slices.ContainsFunc(c.Members, func(o *metapb.CreateGroup_Member) bool { return o.GetSourceId() == m.Source.VolumeId })
	}
	if same {
		return nil
	}
	return fmt.Errorf("%w: group snapshot %q is of %s: use another name, or request the same volumes", block.ErrExists, c.Name, volumeList(names))
}

// memberName returns GROUP-VOLUME, or a name made from the member's id if that is too long or taken.
func (d *draft) memberName(group string, source *volume, id string) string {
	if name := group + "-" + source.Name; len(name) <= maxName && d.VolumeByName(name) == nil {
		return name
	}
	return "member-" + id
}

// finishMember records that a member's replicas are complete. The caller stores its source.
func (d *draft) finishMember(source, next *volume) error {
	next.group().Finished = true
	d.store(next)
	return d.completeGroup(next.group().Name, source)
}

// completeGroup makes a pending group ready if all its members are of one attempt. held is a changed
// source that the caller is about to store, or a zero volume. An error changes nothing.
func (d *draft) completeGroup(name string, held *volume) error {
	members := d.groupMembers(name)
	sources, attempt, takenAt := make([]*volume, len(members)), uint64(0), d.time
	for i, m := range members {
		if sources[i] = held; held.GetId() != m.Source.VolumeId {
			sources[i] = d.lookupText(m.Source.VolumeId).changed()
		}
		if sources[i].unserved() { // it has never held data
			continue
		}
		if !m.group().Finished || attempt != 0 && m.group().Attempt != attempt {
			return nil
		}
		attempt, takenAt = m.group().Attempt, min(takenAt, m.Source.TakenAt)
	}
	for i, m := range members {
		if err := d.checkClonedDisks(sources[i], m); err != nil {
			return err
		}
	}
	for i, m := range members {
		next, source := m.changed(), sources[i]
		if source.unserved() {
			next.Format = source.Format
			d.setComplete(next, true)
		}
		next.Source.Pending, next.Source.TakenAt = false, takenAt
		next.group().Attempt, next.group().Finished = 0, false
		d.store(next)
		if source.PendingClones = without(source.PendingClones, m.Id); source != held {
			d.store(source)
		}
		d.emitReady(next)
	}
	return nil
}

// deleteMember deletes a member with its group or alone, or refuses.
func (d *draft) deleteMember(v *volume, c *metapb.DeleteVolume) error {
	name := v.group().Name
	switch {
	case c.WithGroup || v.pending():
		if err := v.seenAt(c.Version); err != nil {
			return err
		}
		for _, m := range d.groupMembers(name) {
			if err := d.deleteOne(d.lookup(m.id), 0); err != nil { // reread: a deletion may change its family
				return err
			}
		}
		return nil
	case v.closed(), // it may be lost, which must not cost the others
		c.DissolveGroup && !v.madeBySchedule(): // a schedule's jobs and retention rely on its groups
		err := d.deleteOne(v, c.Version)
		d.dissolveGroup(name)
		return err
	}
	return fmt.Errorf("%w: snapshot %q is a member of group snapshot %q, which is deleted only as a whole: use `gabion snapshot group delete %s`",
		block.ErrInvalid, v.Name, name, v.Source.Group.GetId())
}

// dissolveGroup turns the members of a group into single snapshots.
func (d *draft) dissolveGroup(name string) {
	for _, m := range d.groupMembers(name) {
		next := m.changed()
		next.Source.Group = nil
		d.store(next)
	}
}

// checkGroup checks that a member's group has all its members, and is pending or ready as a whole.
func checkGroup(v *View, vol *volume) error {
	g := vol.group()
	if g == nil {
		return nil
	}
	if err := checkGroupName(g.Id, g.Name); err != nil || !vol.Snapshot || !vol.pending() && g.Attempt != 0 || g.Finished && g.Attempt == 0 {
		return broken("volume %q is in the group %v: %v", vol.Name, g, err)
	}
	members := v.groupMembers(g.Name)
	differs := func(m *volume) bool {
		return m.group().GetId() != g.Id || m.pending() != vol.pending() || !vol.pending() && m.Source.TakenAt != vol.Source.TakenAt
	}
	if len(members) != g.Members() || slices.ContainsFunc(members, differs) {
		return broken("group snapshot %q has %d of %d members, or they differ from %q", g.Name, len(members), g.Members(), vol.Name)
	}
	return nil
}
