package sim

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// The invariants of layout records. They compare what block.Prove concludes from the durable records
// with what really reached each disk.

// ledger is the truth about one volume's extent groups.
type ledger struct {
	written map[block.GroupIndex]time.Duration // when the first write was acknowledged
	flushed map[block.GroupIndex]bool          // a FLUSH has covered a write
	lacking map[holding]bool                   // the disk lacks an acknowledged write, or its sync
	reached map[*block.Request][]*disk         // by writes that are not answered yet
	records map[*disk]durableRecord
	cut     block.Generation // of the attempt that created a clone; earlier ones have other content
	stamps  map[*disk]uint64 // the highest that each replica may have stored
	// excused means that a disk has lost, given up or never created its record, so some groups may be unproven.
	excused bool
}

type holding struct {
	disk  *disk
	group block.GroupIndex
}

// durableRecord is what a power cut would leave of a replica's record.
type durableRecord struct {
	block.Evidence
	exists bool         // the disk has an image
	of     *vfstest.Mem // the file system that it was read from
}

func (n *network) ledger(id block.VolumeID) *ledger {
	if n.ledgers[id] == nil {
		n.ledgers[id] = &ledger{
			written: map[block.GroupIndex]time.Duration{}, flushed: map[block.GroupIndex]bool{}, lacking: map[holding]bool{},
			reached: map[*block.Request][]*disk{}, records: map[*disk]durableRecord{}, stamps: map[*disk]uint64{},
		}
	}
	return n.ledgers[id]
}

func (n *network) allDisks() (list []*disk) {
	for _, s := range n.servers {
		list = append(list, s.host.disks...)
	}
	return list
}

func (v *volume) storeLayout(a core.StoreLayout) {
	m, g := a.Replica.Handle, v.core.Generation()
	v.call(records, m, func() error {
		err := handleOf(m).StoreLayout(context.Background(), g, a.Layout)
		v.tracef("disk %d: layout %d.%d: %s", diskOf(m), g, a.Layout.Serial, outcome(err))
		l := v.net.ledger(v.id)
		l.excused = l.excused || errors.Is(err, block.ErrNoSpace)
		delete(l.records, handleOf(m).disk)
		v.net.judgeLayouts(v.id)
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.LayoutStored(a, err) }) })
}

// noteErased records that a disk has discarded its content of some extent groups.
func (v *volume) noteErased(m replicaio.Replica, err error, groups ...block.GroupIndex) {
	if err != nil {
		return
	}
	l := v.net.ledger(v.id)
	delete(l.records, handleOf(m).disk)
	for _, group := range groups {
		if _, ok := l.written[group]; ok && !holdsInSync(v.control.state.View(), v.id, group, handleOf(m).disk) {
			l.lacking[holding{handleOf(m).disk, group}] = true
		}
	}
	v.net.judgeLayouts(v.id)
}

func holdsInSync(view *metadata.View, id block.VolumeID, group block.GroupIndex, d *disk) bool {
	r := view.ExtentGroup(id, group)
	return r != nil && slices.Contains(inSync(view, id, r), d.id.String())
}

// noteAnswer updates the ledger for a request that the primary has answered. Other invariants see to
// it that an in-sync replica lacks nothing.
func (v *volume) noteAnswer(r *block.Request) {
	l, view := v.net.ledger(v.id), v.control.state.View()
	reached, arrived := l.reached[r], v.net.arrived[r]
	delete(l.reached, r)
	delete(v.net.arrived, r)
	if r.Err != nil || !r.Op.Mutates() && r.Op != block.OpFlush {
		return
	}
	before := len(l.lacking) + len(l.written) + len(l.flushed)
	lacks := func(d *disk, w *block.Request) {
		for group := geometry.ExtentGroup(w.Offset); group <= geometry.ExtentGroup(w.Offset+w.Length-1); group++ {
			if _, ok := l.written[group]; ok && !holdsInSync(view, v.id, group, d) {
				l.lacking[holding{d, group}] = true
			}
		}
	}
	for group := geometry.ExtentGroup(r.Offset); r.Op == block.OpWrite && group <= geometry.ExtentGroup(r.Offset+r.Length-1); group++ {
		if _, ok := l.written[group]; !ok {
			l.written[group] = v.now
		}
	}
	for _, d := range v.net.allDisks() {
		if r.Op.Mutates() && (!slices.Contains(reached, d) || r.FUA && slices.Contains(d.unsynced[v.id], r)) {
			lacks(d, r)
		}
		for _, w := range d.unsynced[v.id] {
			if at, ok := v.net.acknowledged[w]; r.Op == block.OpFlush && ok && at < arrived {
				lacks(d, w)
			}
		}
	}
	for group, at := range l.written {
		if r.Op == block.OpFlush && at < arrived {
			l.flushed[group] = true
		}
	}
	if len(l.lacking)+len(l.written)+len(l.flushed) > before {
		v.net.judgeLayouts(v.id)
	}
}

// noteCommand updates the ledgers for replicas that have caught up, and for clones that are ready.
func (n *network) noteCommand(before, after *metadata.View) {
	for id := range volumesOf(before) {
		if after.Volume(id) == nil { // disks may remove their records before the primary stops
			n.ledger(id).excused = true
		}
	}
	for id, vol := range volumesOf(after) {
		l := n.ledger(id)
		maps.DeleteFunc(l.lacking, func(h holding, _ bool) bool { return holdsInSync(after, id, h.group, h.disk) })
		omitted := func(m *metapb.Replica) bool { return m.Missed() && holdsAnyInSync(before, id, m.DiskId) }
		sameAttempt := before.Grant(id).GetGeneration() == after.Grant(id).GetGeneration()
		l.excused = l.excused || sameAttempt && slices.ContainsFunc(after.Replicas(id), omitted)
		if source := before.Volume(id).GetSource(); source.GetPending() && !vol.GetSource().GetPending() {
			for r := range after.ExtentGroups(id) {
				l.written[block.GroupIndex(r.Index)], l.flushed[block.GroupIndex(r.Index)] = n.now, true
			}
			l.excused = l.excused || n.ledger(volumeID(source.VolumeId)).excused
			l.cut = block.Generation(after.Grant(id).GetGeneration())
			clear(l.records)
			n.judgeLayouts(id)
		}
	}
}

func holdsAnyInSync(v *metadata.View, id block.VolumeID, disk string) bool {
	return slices.ContainsFunc(v.Replicas(id), func(m *metapb.Replica) bool { return m.DiskId == disk && m.State == metapb.Replica_IN })
}

// evidence returns the durable records of a volume on all disks, the oldest first.
func (n *network) evidence(id block.VolumeID) (found []block.Evidence) {
	l := n.ledger(id)
	for _, d := range n.allDisks() {
		if l.records[d].of != d.mem {
			l.records[d] = d.durableRecord(id)
		}
		if r := l.records[d]; r.exists {
			found = append(found, r.Evidence)
		}
	}
	slices.SortStableFunc(found, func(a, b block.Evidence) int { return a.Layout.Compare(b.Layout) })
	return found
}

func (d *disk) durableRecord(id block.VolumeID) durableRecord {
	r := durableRecord{of: d.mem}
	dir, err := d.mem.Crash(0).OpenDir(diskPath + "/volumes/" + id.String())
	if err != nil {
		return r
	}
	defer dir.Close()
	r.Evidence, err = image.ReadEvidence(dir, d.id)
	r.exists = err == nil
	return r
}

// judgeLayouts fails if some set of disks proves something untrue, or if all disks together leave a
// written group unproven. A set proves the most if it has every disk whose record is not newer than
// its newest, so it is enough to try those sets.
func (n *network) judgeLayouts(id block.VolumeID) {
	if n.rolledBack { // a restored disk proves its older content; provenAtRest still applies
		return
	}
	l, found := n.ledger(id), n.evidence(id)
	proven := map[block.GroupIndex]bool{}
	for k := range found {
		p := block.Prove(found[:k+1])
		if clear(proven); p.Layout == nil || p.Layout.Generation < l.cut {
			continue
		}
		for _, r := range p.ExtentGroups {
			proven[r.Index] = r.Standing == block.Proven
			for _, d := range r.InSync {
				if proven[r.Index] && l.lacking[holding{n.disk(d), r.Index}] {
					n.failf("layout %d.%d vouches for disk %d, which lacks a write to extent group %d", p.Layout.Generation, p.Layout.Serial, n.disk(d).n, r.Index)
				}
			}
		}
		for group := range l.flushed {
			if p.Complete && !proven[group] {
				n.failf("layout %d.%d counts as complete without extent group %d, which has a flushed write", p.Layout.Generation, p.Layout.Serial, group)
			}
		}
	}
	for group := range l.written {
		if !proven[group] && !l.excused {
			n.failf("all disks together do not prove extent group %d: %+v", group, block.Prove(found).ExtentGroups)
		}
	}
}

// provenAtRest requires that the records prove exactly the placements of the metadata, also after a
// disk had no room for its record.
func (s *sim) provenAtRest() {
	s.t.Helper()
	clear(s.net.ledger(s.id).records)
	p := block.Prove(s.net.evidence(s.id))
	if want := len(s.view().Map(s.id).ExtentGroups); !p.Complete || len(p.ExtentGroups) != want || p.Layout.Size != s.volume().Size {
		s.failf("the records do not prove the %d extent groups of the idle volume: %+v", want, p)
	}
	for _, r := range p.ExtentGroups {
		holders := s.holders(r.Index)
		if len(r.InSync) != len(holders) || slices.ContainsFunc(holders, func(d *disk) bool { return !slices.Contains(r.InSync, d.id) }) {
			s.failf("the records vouch for %v in extent group %d", r.InSync, r.Index)
		}
	}
}
