package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// faults injects failures at random times. Each run uses a subset of the kinds, so that frequent
// faults do not always mask rare ones.
//
// A replicated volume must lose no data while one replica fails. So only one node, the victim, may
// lose data until the volume is healthy again. A bold run also makes other nodes unreachable,
// without data loss. A run with blackouts exceeds the guarantee, so the cache epoch may rise. A run
// that damages data keeps its victim, and never leaves it with the only replica.
type faults struct {
	*owner
	kinds     []func()
	pause     time.Duration // between two faults, on average
	until     time.Duration
	full      int // disks that are full now
	ambushes  int // that are left
	victim    *server
	bold      bool
	blackouts bool
	parted    bool // after an outage, the victim may hold the only in-sync replica
	past      rollbacks
}

func newFaults(o *owner) *faults {
	f := &faults{owner: o, pause: o.between(300*time.Millisecond, 4*time.Second)}
	kinds := []func(){
		f.kill, f.powerCut, f.missing, f.strike, f.hang, f.badSync, f.badWrite, f.badRead, f.fill, f.metadataTrouble, f.metadataDown,
		f.badConn, f.badConn, f.stopServer, f.newSession, f.grow, f.moveAway, f.grantAgain, f.drain, f.drain, f.copyVolume,
		f.orderScrub, f.orderScrub, f.corruptSums, f.toggleChecksums, f.hangDevice, f.slowDisk, f.overload,
	}
	if o.rots {
		kinds = append(kinds, f.kill, f.powerCut, f.handOver)
		f.kinds = append(f.kinds, f.orderScrub, f.corruptData, f.corruptData, f.corruptData, f.corruptData)
		f.pause /= 4
	} else if o.nodes > 1 {
		kinds = append(kinds, f.cutOff, f.cutOneWay, f.slowDown, f.trickle, f.muteLinks, f.kill, f.powerCut, f.succeed, f.succeed, f.handOver)
		f.bold = o.chance(30)
	}
	kinds = append(kinds, f.plannerKinds()...)
	for range 2 { // some events are frequent, so that they meet their own consequences
		f.kinds = append(f.kinds, slices.Repeat([]func(){oneOf(f.rand, f.plannerKinds()...)}, 4)...)
	}
	for _, k := range kinds {
		if o.chance(45) {
			f.kinds = append(f.kinds, k)
		}
	}
	if o.replicas > 1 && !o.rots && o.chance(8) {
		f.kinds = append(f.kinds, f.blackout)
	}
	if o.replicas > 1 && !o.rots && o.chance(50) {
		f.kinds = append(f.kinds, f.backUp, f.rollBack, f.rollBack, f.rollBack)
		o.after(o.between(0, time.Second), f.backUp)
	}
	return f
}

// work injects faults until the given time.
func (f *faults) work(until time.Duration) {
	f.until = until
	if len(f.kinds) == 0 {
		return
	}
	f.after(f.between(0, 2*f.pause), f.next)
	if f.chance(60) {
		f.ambushes, f.control.proposed = maxAmbushes, f.ambush
	}
}

const maxAmbushes = 20

// ambush aims a fault at a move or a policy change. They are short, so that faults at random times
// rarely meet them.
func (f *faults) ambush(kind string) {
	window, fault := 10*time.Millisecond, oneOf(f.rand, f.kinds...)
	switch kind {
	case "plan":
		window = 300 * time.Millisecond
	case "drop-replica", "confirm-write-through": // both promise durability
		if !f.rots && f.chance(30) {
			fault = f.blackout
		}
	case "move":
	default:
		return
	}
	if f.ambushes > 0 && f.now+window < f.until && f.chance(50) {
		f.ambushes--
		f.after(f.between(0, window), fault)
	}
}

func (f *faults) next() {
	if f.now >= f.until {
		return
	}
	f.kinds[f.rand.IntN(len(f.kinds))]()
	f.after(f.between(0, 2*f.pause), f.next)
}

func (f *faults) anyServer() *server { return f.net.servers[f.rand.IntN(len(f.net.servers))] }

// weak returns a server that may lose data or become unreachable.
func (f *faults) weak() *server {
	if f.replicas == 1 && !f.recoversFromRollback() {
		return f.anyDisk().host.server
	}
	if f.victim == nil || !f.rots && f.whole() {
		if f.victim != nil {
			f.victim.host.calm()
		}
		f.victim = f.anyDisk().host.server
		f.tracef("faults: %s is in for it", f.victim.node)
	}
	return f.victim
}

// frail returns a server that may become unreachable but must not lose data.
func (f *faults) frail() *server {
	if f.bold && !f.recoversFromRollback() {
		f.parted = true
		return f.anyServer()
	}
	return f.weak()
}

func (f *faults) weakDisk() *disk {
	disks := f.weak().host.disks
	if d := oneOf(f.rand, disks...); f.hasGroups(d.id.String()) {
		return d
	}
	return oneOf(f.rand, disks...) // a second draw favours the disks in use
}

func (f *faults) startAgain(s *server) {
	pause := f.between(5*time.Millisecond, 3*time.Second)
	if f.nodes > 1 && f.chance(25) { // long enough for the others to go on without it
		pause = f.between(3*time.Second, 20*time.Second)
	}
	f.after(pause, s.start)
}

func (f *faults) kill() {
	s := f.frail()
	s.kill()
	f.startAgain(s)
}

// missing makes a disk unavailable for a while after a restart.
func (f *faults) missing() {
	s := f.frail()
	d := s.host.disks[f.rand.IntN(len(s.host.disks))]
	s.kill()
	f.startAgain(s)
	d.missing = true
	f.after(f.between(100*time.Millisecond, 10*time.Second), func() { d.missing = false })
}

func (f *faults) powerCut() {
	s := f.weak()
	s.cutPower()
	f.startAgain(s)
}

func (f *faults) blackout() {
	if f.recoversFromRollback() {
		return
	}
	f.blackouts = true
	for _, s := range f.net.servers {
		s.cutPower()
		f.startAgain(s)
	}
}

// strike kills a server or cuts its power in the middle of its file operations.
func (f *faults) strike() {
	s := f.weak()
	end := s.kill
	if f.chance(60) {
		end = s.cutPower
	}
	s.host.strike(1+f.rand.IntN(60), func() {
		end()
		f.startAgain(s)
	})
}

func (f *faults) hang() {
	d, k := f.weakDisk(), kind(f.rand.IntN(int(kinds)))
	if f.chance(40) {
		k = writes
	}
	f.tracef("disk %d: hangs, kind %d", d.n, k)
	d.hold(k)
	f.after(f.between(10*time.Millisecond, 8*time.Second), func() { d.release(k) })
}

func (f *faults) badSync() {
	d := f.weakDisk()
	f.tracef("disk %d: a sync will fail", d.n)
	d.failSync()
}

func (f *faults) badWrite() {
	rules := []string{
		"write head.img #1 eio", "write head.idx #1 eio", "datasync head.idx #1 eio", "punch head.img #1 eio", "zero head.img #1 eio",
		"write head.sum #1 eio", "datasync head.sum #1 eio",
	}
	d := f.weakDisk()
	f.tracef("disk %d: a write will fail", d.n)
	d.arm(rules[f.rand.IntN(len(rules))])
	d.tears = d.tears || f.chance(50)
}

func (f *faults) badRead() {
	d := f.weakDisk()
	// A second error would hit the retry of the first. That is a bad sector, which may cost an only
	// replica the block of a snapshot.
	if d.readArmed {
		return
	}
	d.readArmed = true
	f.tracef("disk %d: a read will fail", d.n)
	d.arm("read head.img #1 eio")
	d.badReads++
}

// fill leaves a disk with next to no room for a while. A bold run fills several at once.
func (f *faults) fill() {
	d := f.weakDisk()
	if f.bold {
		d = f.anyDisk()
	} else if f.full > 0 {
		return
	}
	f.full++
	d.leave((f.rand.Int64N(64) - 40) * blockSize)
	f.after(f.between(100*time.Millisecond, 10*time.Second), func() {
		f.full--
		d.roomAgain()
		f.spaceChanged()
	})
}

func (f *faults) spaceChanged() {
	for _, s := range f.net.servers {
		s.allCores((*core.Core).SpaceChanged)
	}
}

func (f *faults) metadataTrouble() {
	f.control.trouble = 5 + f.rand.IntN(40)
	f.after(f.between(100*time.Millisecond, 10*time.Second), func() { f.control.trouble = 0 })
}

func (f *faults) metadataDown() {
	f.control.down = true
	f.after(f.between(100*time.Millisecond, 15*time.Second), func() { f.control.down = false })
}

func (f *faults) badConn() {
	if len(f.dev.socks) == 0 {
		return
	}
	c := f.dev.socks[f.rand.IntN(len(f.dev.socks))]
	switch f.rand.IntN(3) {
	case 0:
		c.cut()
	case 1:
		f.dev.giveUp(c)
	default:
		c.holdUp(f.between(0, 3*time.Second))
	}
}

func (f *faults) stopServer() { f.frail().stop(f.between(10*time.Millisecond, 4*time.Second)) }

// cutOff partitions a node from one or all of the others.
func (f *faults) cutOff() {
	if !f.mayPartition() {
		return
	}
	s, o := f.frail(), f.anyServer()
	if o == s {
		f.net.isolate(s)
	} else {
		f.net.cut(s, o)
	}
	f.after(f.between(10*time.Millisecond, 8*time.Second), func() { f.net.join(s) })
}

func (f *faults) slowDown() {
	if !f.mayPartition() {
		return
	}
	s, longer := f.frail(), f.between(time.Millisecond, time.Second)
	f.tracef("network: %s is slow, up to %v", s.node, longer)
	f.net.slowDown(s, longer)
	f.after(f.between(10*time.Millisecond, 8*time.Second), func() { f.net.join(s) })
}

// muteLinks drops all replies on the primary's current links to a node.
func (f *faults) muteLinks() {
	if !f.mayPartition() {
		return
	}
	s := f.frail()
	for _, l := range f.primary().links {
		l.mute = l.mute || l.to == s
	}
}

func (f *faults) newSession() { f.dev.connect() }

// grantAgain grants the volume to its primary again, as happens when a grant's response is lost.
func (f *faults) grantAgain() {
	if s := f.primary(); f.view().Grant(f.id) != nil {
		f.control.apply("grant", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{
			VolumeId: f.id.String(), Node: s.node, Process: s.process.String(),
		}}})
	}
}

// succeed moves the device to another server, which takes the grant. The old primary stays alive:
// healthy, without metadata, frozen, or partitioned.
func (f *faults) succeed() {
	p, o := f.primary(), f.anyServer()
	if o == p || !o.up || o.frozen {
		return
	}
	lasts, fault := f.between(10*time.Millisecond, 8*time.Second), f.rand.IntN(4)
	if !f.mayPartition() {
		fault = 0
	}
	f.parted = true
	switch fault {
	case 0:
	case 1:
		if p == f.frail() {
			p.stop(lasts)
		}
	case 2:
		if p == f.frail() {
			f.net.isolate(p)
			f.after(lasts, func() { f.net.join(p) })
		}
		fallthrough
	default:
		p.loseSight()
		f.after(lasts, p.seeAgain)
	}
	f.tracef("device: turns from %s to %s", p.node, o.node)
	f.turned = o
	f.dev.connect()
}

// handOver starts an orderly handover.
func (f *faults) handOver() { f.primary().handOverTo(f.id, "") }

func (f *faults) grow() {
	size := f.volume().WantedSize
	if size < 6*groupSize {
		if err := f.resize(size + (1+f.rand.Int64N(2*groupSize/block.SizeQuantum))*block.SizeQuantum); err != nil && !errors.Is(err, block.ErrNoSpace) && len(f.volume().PendingClones) == 0 {
			f.failf("resize: %v", err)
		}
	}
}

func (f *faults) moveAway() { f.move() }

// copyVolume creates a snapshot or clone. Some are deleted again, whether ready or not.
func (f *faults) copyVolume() {
	if len(f.made) == maxMade {
		return
	}
	var o *sim
	if name, p := fmt.Sprint("made-", len(f.made)), f.clonePolicy(); p != nil {
		o = f.restore(name, p)
	} else {
		o = f.clone(name, f.chance(60))
	}
	if o == nil { // not enough space or nodes
		return
	}
	f.made = append(f.made, o)
	if f.chance(30) {
		f.after(f.between(0, f.until-f.now), func() {
			f.must("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: o.id.String()}}})
		})
	}
}

const maxMade = 3

// drain moves extent groups off a disk, temporarily or permanently. Marking an unreachable disk
// lost has the same effect.
func (f *faults) drain() {
	d := f.anyDisk()
	if !f.registered(d) {
		return
	}
	if !d.host.server.up {
		f.mark(metapb.MarkDisks_LOST, d)
		return
	}
	f.mark(metapb.MarkDisks_DRAINED, d)
	if f.chance(80) {
		f.after(f.between(0, 5*time.Second), func() { f.mark(metapb.MarkDisks_KEPT, d) })
	}
}

// heal ends every fault that would last.
func (f *faults) heal() {
	f.control.trouble, f.control.down = 0, false
	for _, s := range f.net.servers {
		s.host.calm()
		s.seeAgain()
		f.net.join(s)
		f.after(5*time.Second, s.start)
		for _, d := range s.host.disks {
			if !d.retired && f.view().Disk(d.id).GetDrained() {
				f.mark(metapb.MarkDisks_KEPT, d)
			}
		}
	}
	f.spaceChanged()
}
