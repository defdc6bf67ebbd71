package sim

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Invariants of a volume's replicas, checked from outside the primary.

// holders returns the disks of an extent group, in placement order.
func (s *sim) holders(group block.GroupIndex) []*disk {
	var list []*disk
	for _, id := range s.view().ExtentGroup(s.id, group).GetDisks() {
		list = append(list, s.net.disk(diskID(id)))
	}
	return list
}

// isIn reports whether the metadata has the disk's replica marked in.
func (s *sim) isIn(d *disk) bool { return s.control.isIn(s.id, d) }

func (c *controlPlane) isIn(volume block.VolumeID, d *disk) bool {
	for _, m := range c.state.View().ReplicaRecords(volume) {
		if m.DiskId == d.id.String() {
			return m.State == metapb.Replica_IN
		}
	}
	return false
}

// complete counts the in-sync replicas.
func (s *sim) complete() (n int) {
	for _, m := range s.view().ReplicaRecords(s.id) {
		if m.State == metapb.Replica_IN {
			n++
		}
	}
	return n
}

// whole reports whether every replica is marked in under its disk's current incarnation.
func (s *sim) whole() bool {
	for _, n := range s.net.servers {
		if !n.up || n.frozen {
			return false
		}
	}
	for _, m := range s.view().ReplicaRecords(s.id) {
		if !s.hasGroups(m.DiskId) { // its extent groups moved away, so it is not needed
			continue
		}
		now, ok := s.net.incarnation(m)
		if !ok || m.State != metapb.Replica_IN || now != incarnationOf(m.Incarnation) {
			return false
		}
	}
	return true
}

// hasGroups reports whether a disk holds an extent group of the volume.
func (s *sim) hasGroups(disk string) bool {
	for r := range s.view().ExtentGroups(s.id) {
		if slices.Contains(r.Disks, disk) {
			return true
		}
	}
	return false
}

// incarnation returns the current incarnation of a replica's disk, or false if it is not open.
func (n *network) incarnation(m *metapb.Replica) (block.Incarnation, bool) {
	d := n.disk(diskID(m.DiskId))
	if d == nil || !d.isOpen() {
		return block.Incarnation{}, false
	}
	return d.store.Reports()[0].Incarnation, true
}

// judgeEpochs fails if the cache epoch rose although every extent group has an in-sync replica that
// lost no data.
func (n *network) judgeEpochs(before, after *metadata.View) error {
	for _, v := range after.Volumes(metadata.Position{}, 0) {
		id := volumeID(v.Id)
		if v.GetRevert().GetPending() { // it discards writes on purpose
			continue
		}
		if old := before.Volume(id); old != nil && old.CacheEpoch < v.CacheEpoch && !n.mayHaveLost(before.Map(id), n.named(before.Grant(id).GetNode())) {
			return fmt.Errorf("the cache epoch of %q rose to %d, and each run has a copy that lost nothing", v.Name, v.CacheEpoch)
		}
	}
	return nil
}

// mayHaveLost reports whether some extent group has no in-sync replica that kept both its power and
// its open instance since admission. A replica does not count if it was reachable only briefly, or
// unreachable for long: the primary's wait has a timeout.
func (n *network) mayHaveLost(m *metapb.VolumeMap, primary *server) bool {
	safe := map[string]bool{}
	for _, rec := range m.Replicas {
		now, ok := n.incarnation(rec)
		if !ok {
			continue
		}
		at := n.disk(diskID(rec.DiskId))
		way := n.route(primary, at.host.server)
		safe[rec.DiskId] = way.within(n.now, at.opened) > 1500*time.Millisecond && !way.tooLong(n.now, primary.began) &&
			rec.State == metapb.Replica_IN && now.Since(incarnationOf(rec.Incarnation)) != block.Rebooted
	}
	for _, r := range m.ExtentGroups {
		kept := false
		for _, d := range r.Disks {
			kept = kept || safe[d]
		}
		if !kept {
			return true
		}
	}
	return false
}

// alike compares the replicas' files byte by byte, for every extent group.
func (s *sim) alike() error {
	first, other := make([]byte, groupSize), make([]byte, groupSize)
	for _, r := range s.view().Map(s.id).ExtentGroups {
		for i, d := range r.Disks {
			p := first
			if i > 0 {
				p = other
			}
			clear(p)
			if err := s.readImage(mustUUID(d), p, int64(r.Index)*groupSize); err != nil {
				return err
			}
			if i > 0 && !bytes.Equal(first, other) {
				at := 0
				for first[at] == other[at] {
					at++
				}
				return fmt.Errorf("disks %s and %s differ at %d", r.Disks[0], d, int64(r.Index)*groupSize+int64(at))
			}
		}
	}
	return nil
}

// leftovers collects garbage, and then looks for data outside the extent groups that a disk should
// hold.
func (s *sim) leftovers() error {
	p := make([]byte, groupSize)
	for _, n := range s.net.servers {
		n.collect()
		for _, d := range n.host.disks {
			// Damage to a group that was never written stays until the group is allocated again.
			if d.broken || d.rolledBack || d.harm.data || d.allocated(s.id) == 0 {
				continue
			}
			for group := block.GroupIndex(0); int64(group)*groupSize < s.volume().Size; group++ {
				if slices.Contains(s.holders(group), d) || s.keptForSnapshot(d, group) {
					continue
				}
				clear(p)
				err := s.readImage(d.id.UUID, p, int64(group)*groupSize)
				if err != nil || bytes.Count(p, []byte{0}) != len(p) {
					return fmt.Errorf("disk %d has something of run %d, which is not there: %v", d.n, group, err)
				}
			}
		}
	}
	return nil
}

// keptForSnapshot reports whether a snapshot of the volume has an extent group on a disk, so that the
// volume's image may keep its blocks.
func (s *sim) keptForSnapshot(d *disk, group block.GroupIndex) bool {
	return slices.ContainsFunc(s.view().Relatives(s.id), func(id block.VolumeID) bool {
		return s.view().Volume(id).Snapshot && slices.Contains(s.view().ExtentGroup(id, group).GetDisks(), d.id.String())
	})
}

// blackout cuts the power of every node, and starts them again.
func (s *sim) blackout() {
	for _, n := range s.net.servers {
		n.cutPower()
	}
	for _, n := range s.net.servers {
		n.start()
	}
}
