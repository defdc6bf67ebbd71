package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func isOut(m *metapb.Replica) bool { return m.GetState() == metapb.Replica_OUT }

// markOut marks a replica out for all extent groups on its disk at once, so a failure costs one
// command per volume and disk.
func (d *draft) markOut(v *volume, c *metapb.MarkOut) error {
	least, why := 1, "the disk is unreachable"
	switch {
	case c.Full: // the replica is intact, so giving it up must leave redundancy
		least, why = 2, "the disk is full"
	case c.Restarted:
		why = "the disk was reopened and may have lost unflushed writes"
	}
	return d.leave(v, c.DiskId, max(int(c.Least), least), why)
}

// leave marks a replica out, if its extent groups keep so many others in sync.
func (d *draft) leave(v *volume, disk string, least int, why string) error {
	m := v.record(disk)
	if m == nil {
		return noReplica(v, disk)
	}
	if m.State == metapb.Replica_OUT {
		return nil
	}
	m = proto.CloneOf(m)
	m.State, m.Chosen, m.RolledBack = metapb.Replica_OUT, false, false
	v.setReplica(m)
	if err := d.checkWithout(v, m.DiskId, least); err != nil {
		return err
	}
	d.emitReplica(MemberLeft, v, m, why)
	return nil
}

// checkWithout refuses to mark a disk out if one of its extent groups would keep fewer than least
// in-sync replicas. Groups on other disks are not checked.
func (d *draft) checkWithout(v *volume, disk string, least int) error {
	in, leaver := d.disksIn(v), d.number(disk)
	for index, r := range entries(v.extentGroups) {
		if !slices.Contains(r[:], leaver) {
			continue
		}
		if left := r.among(in); left < least {
			return fmt.Errorf("%w: disk %s cannot be marked out of volume %q: extent group %d would have %d of the %d in-sync replicas it needs: "+
				"start the servers of disks %s", block.ErrPrecondition, disk, v.Name, index, left, least, strings.Join(d.extentGroup(index, r).Disks, ", "))
		}
	}
	return nil
}

// markIn marks in a replica that has resynced its extent groups and deleted those that moved away. A
// replica that is already in is readmitted only with the same incarnation. Another incarnation may
// have lost writes, which only a takeover can handle, since it can raise the cache epoch.
func (d *draft) markIn(v *volume, m *metapb.Replica) error {
	old := v.record(m.GetDiskId())
	switch {
	case old == nil:
		return noReplica(v, m.GetDiskId())
	case m.State != metapb.Replica_IN || m.AdmittedGeneration != v.grant.Generation:
		return fmt.Errorf("%w: replica %s of volume %q is marked in without being admitted in generation %d",
			block.ErrInvalid, m.DiskId, v.Name, v.grant.Generation)
	case sameButForStamps(old, record(m, 0)):
		return nil
	case old.State == metapb.Replica_IN && !proto.Equal(old.Incarnation, m.Incarnation):
		return fmt.Errorf("%w: replica %s of volume %q is in sync under another incarnation: it must be marked out first, or admitted by a takeover",
			block.ErrPrecondition, m.DiskId, v.Name)
	}
	if err := checkAdmission(v, m); err != nil {
		return err
	}
	v.setReplica(record(m, 0))
	v.raiseStamp(m.DiskId, old.Stamp)
	if old.State == metapb.Replica_OUT {
		why := "the replica is in sync again"
		if !v.hasDataOn(d.number(m.DiskId)) {
			why = "the leftover data of migrated extent groups was deleted"
		}
		d.emitReplica(MemberJoined, v, m, why)
	}
	return nil
}

func noReplica(v *volume, disk string) error {
	return fmt.Errorf("%w: disk %.80q has no replica of volume %q", block.ErrInvalid, disk, v.Name)
}

// emitReplica records that a replica was marked out or in, and why.
func (d *draft) emitReplica(kind string, v *volume, m *metapb.Replica, why string) {
	node, went := d.Disk(d.numbered[d.number(m.DiskId)-1]).GetNode(), "was marked out of"
	if kind == MemberJoined {
		went = "was marked in for"
	}
	d.emit(&metapb.Event{Type: kind, VolumeId: v.Id, VolumeName: v.Name, Node: node, DiskId: m.DiskId},
		"disk %s of node %q %s volume %q: %s", m.DiskId, node, went, v.Name, why)
}

// search is where the replica record of a disk is, or would be.
func (v *volume) search(disk string) (int, bool) {
	return slices.BinarySearchFunc(v.records, disk, func(m *metapb.Replica, id string) int { return strings.Compare(m.DiskId, id) })
}

// record is the replica record of a disk id, nil if there is none.
func (v *volume) record(disk string) *metapb.Replica {
	if i, ok := v.search(disk); ok {
		return v.records[i]
	}
	return nil
}

// setReplica adds or replaces a replica record.
func (v *volume) setReplica(m *metapb.Replica) {
	i, ok := v.search(m.DiskId)
	if v.records = slices.Clone(v.records); ok {
		v.records[i] = m
	} else {
		v.records = slices.Insert(v.records, i, m)
	}
}

// pruneReplicas forgets the replica records that have neither extent groups nor leftover data, which
// moves would otherwise accumulate. Only a new grant may do this, because a primary assumes that no
// one else changes the records during its generation.
func (d *draft) pruneReplicas(v *volume) {
	if d.rules.plansMoves() && v.extentGroups.Len() > 0 {
		v.records = slices.DeleteFunc(slices.Clone(v.records), func(m *metapb.Replica) bool { return d.vacated(v, m) })
	}
}

func (v *View) vacated(vol *volume, m *metapb.Replica) bool {
	return m.MovedGeneration == 0 && !vol.hasDataOn(v.number(m.DiskId))
}

// sortReplicas sorts replica records by disk id and refuses duplicates.
func sortReplicas(v *volume, replicas []*metapb.Replica) error {
	slices.SortFunc(replicas, func(a, b *metapb.Replica) int { return strings.Compare(a.DiskId, b.DiskId) })
	for i := range replicas[:max(len(replicas)-1, 0)] {
		if replicas[i].DiskId == replicas[i+1].DiskId {
			return fmt.Errorf("%w: replica %s of volume %q is listed twice", block.ErrInvalid, replicas[i].DiskId, v.Name)
		}
	}
	return nil
}

// checkInReplicas refuses to leave an extent group without an in-sync replica. Only an operator may
// give up the last one.
func (d *draft) checkInReplicas(v *volume) error {
	in := d.disksIn(v)
	for index, r := range entries(v.extentGroups) {
		if r.among(in) == 0 {
			return fmt.Errorf("%w: extent group %d of volume %q would lose its last in-sync replica", block.ErrPrecondition, index, v.Name)
		}
	}
	return nil
}

// disksIn maps the disk of each replica record to whether it is in sync.
func (v *View) disksIn(vol *volume) map[diskNumber]bool {
	return v.disksWhere(vol, func(m *metapb.Replica) bool { return m.State == metapb.Replica_IN })
}

// disksWhere maps the disk of each replica record to the result of a test.
func (v *View) disksWhere(vol *volume, test func(*metapb.Replica) bool) map[diskNumber]bool {
	disks := make(map[diskNumber]bool, len(vol.records))
	for _, m := range vol.records {
		disks[v.number(m.DiskId)] = test(m)
	}
	return disks
}

// registered returns the disk with an id in text form, or the zero disk.
func (v *View) registered(id string) disk {
	parsed, _ := parseDisk(id) // no disk has the zero id
	d, _ := v.disks.Get(parsed)
	return d
}

// number is the number of a disk that is registered, else 0.
func (v *View) number(id string) diskNumber { return v.registered(id).number }

// among is how many of an extent group's disks are in a set.
func (r replicas) among(set map[diskNumber]bool) (n int) {
	for _, number := range r {
		if set[number] {
			n++
		}
	}
	return n
}

// maxStampedVolumes limits one ReportStamps command.
const maxStampedVolumes = 256

// reportStamps applies each volume's report on its own, so that one deleted volume or replaced
// primary does not refuse the others.
func (d *draft) reportStamps(c *metapb.ReportStampsRequest) error {
	if len(c.Volumes) > maxStampedVolumes {
		return fmt.Errorf("%w: a report has the stamps of %d volumes, but the limit is %d", block.ErrInvalid, len(c.Volumes), maxStampedVolumes)
	}
	d.level = max(d.level, d.rules) // even an empty report raises the level, as in 0.5.0
	for _, report := range c.Volumes {
		v, err := d.find(report.GetVolumeId())
		if err != nil || v.checkFence(&metapb.Fence{Generation: report.GetGeneration(), Version: v.Version}) != nil {
			continue
		}
		next, changed := *v, false
		for _, r := range report.GetReplicas() {
			changed = next.raiseStamp(r.GetDiskId(), r.GetStamp()) || changed
			if m := next.record(r.GetDiskId()); r.GetRolledBackVersion() == v.Version && m != nil && !isOut(m) && !m.RolledBack {
				d.markRolledBack(&next, m)
				changed = true
			}
		}
		if changed {
			d.store(&next)
		}
	}
	return nil
}

// raiseStamp raises the stamp of a replica, and reports whether that changed it.
func (v *volume) raiseStamp(disk string, stamp uint64) bool {
	m := v.record(disk)
	if m == nil || m.Stamp >= stamp {
		return false
	}
	m = proto.CloneOf(m)
	m.Stamp = stamp
	v.setReplica(m)
	return true
}

func (d *draft) markRolledBack(v *volume, m *metapb.Replica) {
	m = proto.CloneOf(m)
	m.RolledBack = true
	v.setReplica(m)
	node := d.diskOf(m).GetNode()
	d.emit(&metapb.Event{Type: replicaRolledBack, VolumeId: v.Id, VolumeName: v.Name, Node: node, DiskId: m.DiskId},
		"disk %s of node %q was rolled back to older content of volume %q, and no other replica can resync it", m.DiskId, node, v.Name)
}

// sameButForStamps compares two states of a replica record, except for what ReportStamps sets.
func sameButForStamps(a, b *metapb.Replica) bool {
	b = proto.CloneOf(b)
	b.Stamp, b.RolledBack = a.Stamp, a.RolledBack
	return proto.Equal(a, b)
}

// declareLost makes the replicas that an operator chose the only in-sync ones, discarding newer
// data on the others. It deposes the primary and raises the cache epoch, because existing sessions
// may rely on the discarded data.
func (d *draft) declareLost(c *metapb.DeclareLost) (*metapb.Volume, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if c.Version != v.Version {
		return nil, fmt.Errorf("%w: volume %q is at version %d, not %d: check its replicas again, then retry", block.ErrStale, v.Name, v.Version, c.Version)
	}
	server, err := d.checkChoice(v, c.Disks)
	if err != nil {
		return nil, err
	}
	next := v.changed()
	next.records = nil
	for _, m := range v.records {
		if m = proto.CloneOf(m); slices.Contains(c.Disks, m.DiskId) {
			m.State, m.Chosen = metapb.Replica_IN, m.Chosen || m.State == metapb.Replica_OUT || m.RolledBack
		} else {
			m.State, m.Chosen = metapb.Replica_OUT, false
		}
		m.RolledBack = false
		next.records = append(next.records, m)
	}
	if slices.ContainsFunc(next.records, func(m *metapb.Replica) bool { return m.Chosen }) {
		d.distrustApplied(v)
	}
	next.CacheEpoch++
	next.grant = &metapb.Grant{Generation: v.grant.GetGeneration() + 1, Node: server.Name, Process: server.Process}
	d.emitVolume(LossDeclared, next, server.Name, "an operator declared data loss on volume %q and kept only the replicas on disks %s: older sessions are refused, cache epoch %d",
		v.Name, strings.Join(c.Disks, ", "), next.CacheEpoch)
	return d.store(next), nil
}

// checkChoice refuses a set of replicas that does not cover the volume, or in which two may differ.
// It returns the node of the first.
func (d *draft) checkChoice(v *volume, disks []string) (server *metapb.Node, err error) {
	chosen := map[diskNumber]bool{}
	for _, disk := range disks {
		m := v.record(disk)
		if m == nil {
			return nil, noReplica(v, disk)
		}
		if m.AdmittedGeneration == 0 || isOut(m) && m.Incarnation == nil && v.clonedFrom() != "" {
			return nil, fmt.Errorf("%w: disk %s never had an in-sync replica of volume %q", block.ErrPrecondition, disk, v.Name)
		}
		n := d.number(disk)
		node := d.Node(d.Disk(d.numbered[n-1]).GetNode())
		if node == nil {
			return nil, fmt.Errorf("%w: disk %s belongs to no node: start a server with it, or choose another replica", block.ErrPrecondition, disk)
		}
		if chosen[n] = true; server == nil {
			server = node
		}
	}
	if server == nil {
		return nil, fmt.Errorf("%w: no replica of volume %q was chosen to be kept", block.ErrInvalid, v.Name)
	}
	in := d.trustedDisks(v)
	for index, r := range entries(v.extentGroups) {
		switch n := r.among(chosen); {
		case n == 0:
			return nil, fmt.Errorf("%w: extent group %d of volume %q is on none of the chosen disks: also choose disk %s",
				block.ErrPrecondition, index, v.Name, strings.Join(d.extentGroup(index, r).Disks, " or disk "))
		case n > 1 && slices.ContainsFunc(r[:], func(n diskNumber) bool { return chosen[n] && !in[n] }):
			return nil, fmt.Errorf("%w: extent group %d of volume %q is on %d of the chosen disks, which may differ: choose one of them",
				block.ErrPrecondition, index, v.Name, n)
		}
	}
	return server, nil
}
