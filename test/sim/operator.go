package sim

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The events of a random run that give the planner work. Each leaves a cluster in which every
// volume can meet its policy once the faults have stopped.

func (f *faults) plannerKinds() []func() {
	return []func(){
		f.changeReplicas, f.changeReplicas, f.changeDurability, f.changeOnFull, f.changeSpread, f.changeType,
		f.fill, f.exhaust, f.exhaust, f.crowd, f.addDisk, f.swapDisk, f.breakDisk, f.cordonNode, f.pauseMoves, f.control.elect, f.meddle, f.meddle,
	}
}

func (f *faults) changeReplicas() { f.change(&metapb.Policy{Replicas: f.someReplicas()}) }

// fewestReplicas is the replica count below which the operator never goes.
func (f *faults) fewestReplicas() int {
	if f.rots {
		return 2
	}
	return 1
}

func (f *faults) someReplicas() uint32 { return uint32(max(f.fewestReplicas(), 1+f.rand.IntN(3))) }

func (f *faults) changeDurability() {
	next := metapb.Policy_WRITE_THROUGH
	if f.volume().Wanted().Durability == next {
		next = metapb.Policy_FLUSH
	}
	f.change(&metapb.Policy{Durability: next})
}

func (f *faults) changeOnFull() {
	f.change(&metapb.Policy{OnFull: oneOf(f.rand, metapb.Policy_WAIT, metapb.Policy_ERROR)})
}

func (f *faults) changeSpread() {
	f.change(&metapb.Policy{Spread: oneOf(f.rand, metapb.Policy_RACK, metapb.Policy_NODE)})
}

func (f *faults) changeType() { f.change(&metapb.Policy{DiskType: f.anyDisk().diskType}) }

func (f *faults) change(p *metapb.Policy) {
	was := f.volume().Wanted()
	if !f.canHold(cmp.Or(p.Replicas, was.Replicas), cmp.Or(p.DiskType, was.DiskType)) {
		return
	}
	// A fault may make the cluster look too small for the policy.
	if err := f.trySet(p); err != nil && !errors.Is(err, block.ErrPrecondition) && !errors.Is(err, block.ErrNoSpace) && p.DiskType == "" {
		f.failf("set policy {%v}: %v", p, err)
	}
}

// canHold reports whether enough nodes have a disk of a type. An empty type matches every disk.
func (f *faults) canHold(replicas uint32, diskType string) bool {
	var nodes uint32
	for _, s := range f.net.servers {
		if slices.ContainsFunc(s.host.disks, func(d *disk) bool { return diskType == "" || d.diskType == diskType }) {
			nodes++
		}
	}
	return nodes >= replicas
}

// clonePolicy returns a policy for a clone to converge to, or nil if it inherits its source's.
func (f *faults) clonePolicy() *metapb.Policy {
	p := f.policy()
	p.Replicas, p.DiskType = f.someReplicas(), oneOf(f.rand, "", f.anyDisk().diskType)
	if !f.canHold(p.Replicas, p.DiskType) || f.chance(60) {
		return nil
	}
	return p
}

// anyDisk returns a random disk, and prefers those that hold the volume.
func (f *faults) anyDisk() *disk {
	if used := f.view().Replicas(f.id); len(used) > 0 && f.chance(60) {
		return f.net.disk(diskID(oneOf(f.rand, used...).DiskId))
	}
	return oneOf(f.rand, f.anyServer().host.disks...)
}

func (f *faults) registered(d *disk) bool { return f.view().Disk(d.id) != nil }

// crowd keeps a disk above its high-water mark for a while.
func (f *faults) crowd() {
	d := f.anyDisk()
	d.crowd()
	f.after(f.between(time.Second, 20*time.Second), d.roomAgain)
}

// exhaust fills the disks of one node and all that the volume does not use, so that no move helps.
func (f *faults) exhaust() {
	victim, lasts := f.weak(), f.between(time.Second, 15*time.Second)
	for _, s := range f.net.servers {
		for _, d := range s.host.disks {
			if s == victim || !f.hasGroups(d.id.String()) {
				d.leave(overfull)
				f.after(f.between(lasts/2, lasts), d.roomAgain)
			}
		}
	}
	f.after(lasts, f.spaceChanged)
}

const maxDisks = 4 // of a node

func (f *faults) addDisk() {
	if s := f.anyServer(); len(s.host.disks) < maxDisks {
		s.addDisk(randomModel(f.rand))
	}
}

// retire installs the successor of a disk that leaves for good, unless the node has no free bay.
func (f *faults) retire(d *disk) bool {
	if d.retired || !f.registered(d) || len(d.host.disks) == maxDisks {
		return false
	}
	d.retired = true
	d.host.server.addDisk(d.model)
	return true
}

// swapDisk drains a disk for good.
func (f *faults) swapDisk() {
	if d := f.anyDisk(); f.retire(d) {
		f.mark(metapb.MarkDisks_DRAINED, d)
	}
}

// breakDisk restarts a server without one of its disks, which does not return when the faults stop.
func (f *faults) breakDisk() {
	d := f.weakDisk()
	if f.mayHoldLastReplica(d.host.server) || !f.retire(d) {
		return
	}
	f.tracef("disk %d: breaks", d.n)
	d.broken = true
	d.host.server.kill()
	f.startAgain(d.host.server)
	f.after(f.between(time.Second, 10*time.Second), func() { f.watchBroken(d) })
}

// watchBroken keeps a broken disk marked lost, as the leader does. If other faults have left no
// other in-sync replica of some data, the operator repairs the disk.
func (f *faults) watchBroken(d *disk) {
	v := f.view()
	for id := range volumesOf(v) {
		for r := range v.ExtentGroups(id) {
			in := inSync(v, id, r)
			if slices.Contains(in, d.id.String()) && !slices.ContainsFunc(in, func(o string) bool { return !f.net.disk(diskID(o)).broken }) {
				f.tracef("disk %d: is repaired", d.n)
				d.broken = false
				return
			}
		}
	}
	if !v.Disk(d.id).Lost {
		f.mark(metapb.MarkDisks_LOST, d)
	}
	f.after(3*time.Second, func() { f.watchBroken(d) })
}

func (f *faults) cordonNode() {
	s := f.anyServer()
	f.cordon(s, true)
	f.after(f.between(0, 10*time.Second), func() { f.cordon(s, false) })
}

func (f *faults) pauseMoves() {
	f.setPaused(true)
	f.after(f.between(0, 10*time.Second), func() { f.setPaused(false) })
}

// meddle suspends the planner and orders arbitrary moves, each of which replaces or cancels the
// previous one. Safety must not depend on the plan.
func (f *faults) meddle() {
	lasts := f.between(0, min(5*time.Second, f.until-f.now))
	f.control.manualUntil = f.now + lasts
	for range 1 + f.rand.IntN(4) {
		f.after(f.between(0, lasts), func() {
			of := f.sim
			if len(f.made) > 0 && f.chance(30) {
				of = oneOf(f.rand, f.made...)
			}
			of.order(f.arbitraryMove(of.id))
		})
	}
}

// arbitraryMove returns a move that is legal now, however useless, or nil.
func (f *faults) arbitraryMove(id block.VolumeID) *metapb.Move {
	groups := slices.Collect(f.view().ExtentGroups(id))
	for try := 0; try < 5 && len(groups) > 0; try++ {
		m := &metapb.Move{Reason: oneOf(f.rand, metapb.Move_REBUILD, metapb.Move_POLICY, metapb.Move_BALANCE), Urgent: f.chance(20)}
		if f.chance(75) {
			m.FromDisk = oneOf(f.rand, oneOf(f.rand, groups...).Disks...)
		}
		if to := oneOf(f.rand, f.view().Disks()...); m.FromDisk == "" || f.chance(75) {
			m.ToDisk = to.Id
		}
		for _, i := range f.rand.Perm(len(groups)) {
			if f.legal(m, groups[i]) && f.chance(70) {
				m.ExtentGroups = append(m.ExtentGroups, groups[i].Index)
			}
		}
		if len(m.ExtentGroups) > 0 {
			return m
		}
	}
	return nil
}

// legal reports whether a move leaves an extent group on one to three nodes, in as many racks as
// before.
func (f *faults) legal(m *metapb.Move, r *metapb.ExtentGroup) bool {
	if m.FromDisk != "" && !slices.Contains(r.Disks, m.FromDisk) || slices.Contains(r.Disks, m.ToDisk) {
		return false
	}
	next := slices.DeleteFunc(append(slices.Clone(r.Disks), m.ToDisk), func(d string) bool { return d == "" || d == m.FromDisk })
	return len(next) >= f.fewestReplicas() && len(next) <= 3 && f.net.onDistinctNodes(next) && f.net.racks(next) >= min(f.net.racks(r.Disks), len(next))
}
