package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/resend"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// owner is the volume's consumer in a random run. It keeps requests in flight, recreates its device
// after a permanent failure, and occasionally moves to another node.
type owner struct {
	*sim
	dev        *device
	attachment *metapb.Attachment
	hosts      [2]string // the nodes between which it moves
	homes      int       // how often it moved
	moving     bool
	visited    bool // another connection of the attachment has written beside it

	faults *faults // of its run, if it is a random one
	made   []*sim  // snapshots and clones, including deleted ones

	ghost *device // an optional read-only connection of the session that never changes server

	depth   int // requests under way
	overlap bool
	lazy    bool // it rarely flushes, so that caches hold much to lose
	logs    bool // it mostly flushes after each write, so that the primary predicts flushes
	wrote   bool // its last request was such a write
	hot     []int64
	until   time.Duration // no new requests from then on
	asked   int
	think   time.Duration
}

func newOwner(s *sim) *owner { return newOwnerOn(s, "n1", "n2") }

func newOwnerOn(s *sim, first, second string) *owner {
	o := &owner{sim: s, hosts: [2]string{first, second}, depth: 1 + s.rand.IntN(12), overlap: s.chance(40), think: s.between(time.Millisecond, 60*time.Millisecond)}
	o.lazy = s.chance(30)
	if o.logs = !o.lazy && s.chance(30); o.logs {
		o.depth = 1 + s.rand.IntN(3)
	}
	for _, at := range []int64{0, geometry.ExtentSize, groupSize} { // and both sides of every boundary
		o.hot = append(o.hot, at, max(at, blockSize)-blockSize, at+geometry.RegionSize())
	}
	for range 4 {
		o.hot = append(o.hot, s.rand.Int64N(s.size/blockSize)*blockSize)
	}
	o.place()
	if o.nodes > 1 && o.chance(60) {
		o.after(0, o.haunt)
	}
	return o
}

// haunt reads on a connection that does not follow the volume. It may stay with a deposed primary,
// which must not return stale data.
func (o *owner) haunt() {
	defer o.after(o.between(0, 2*o.think), o.haunt)
	g := o.ghost
	switch {
	case o.now >= o.until || o.dev.broken != nil || o.moving:
		o.exorcise()
	case g == nil || g.broken != nil || !g.anyUp():
		o.exorcise()
		o.ghost = &device{
			world: o.world, primary: o.sim.primary, log: o.log, node: "ghost", want: 1, timeout: o.timeout, name: o.dev.name, closing: true,
		}
		o.ghost.socks = []*conn{o.sim.primary().dial(o.ghost, o.ghost.name, 0)}
	case g.pick(nil) != nil && len(g.pending) < 3:
		g.unfenced = o.dev.unfenced
		g.submit(read(o.hot[o.rand.IntN(len(o.hot))], blockSize))
	}
}

// exorcise closes the ghost connection and abandons its requests.
func (o *owner) exorcise() {
	if o.ghost != nil {
		o.ghost.end()
		o.ghost = nil
	}
}

// place attaches the volume to the next node and makes a device there.
func (o *owner) place() {
	a, err := o.attach(o.hosts[o.homes%2])
	if err != nil {
		o.failf("attach: %v", err)
	}
	o.attachment = a
	o.dev = o.stage(a)
}

// work keeps requests coming until a time.
func (o *owner) work(until time.Duration) {
	o.until = until
	for range o.depth {
		o.after(o.between(0, o.think), o.next)
	}
	o.after(0, o.care)
}

// care recreates a failed device once none of its requests can still arrive.
func (o *owner) care() {
	defer o.after(50*time.Millisecond, o.care)
	switch {
	case o.moving && !o.attached(o.attachment.Id):
		o.dev.end()
		o.homes++
		o.moving = false
		o.place()
	case o.moving || o.dev.broken == nil:
	case outcome(o.dev.broken) == block.ErrCacheLost.Error():
		o.exorcise()
		o.learn()
		o.dev.end()
		o.dev = o.stage(o.attachment)
	case errors.Is(o.dev.broken, resend.ErrSuperseded) && o.visited:
		o.reconnect()
	default:
		o.failf("the device on %s was refused without reason: %v", o.dev.node, o.dev.broken)
	}
}

// reconnect lets a plain client give its connection up, and continue on a new one.
func (o *owner) reconnect() {
	o.exorcise()
	var abandoned []*call
	o.dev, abandoned = o.continueElsewhere(o.dev)
	for _, k := range abandoned {
		if k.then != nil {
			k.then()
		}
	}
}

// move detaches the volume, to attach it elsewhere.
func (o *owner) move() {
	if !o.moving {
		o.moving = true
		o.detach(o.attachment.Id)
	}
}

func (o *owner) next() {
	if o.now >= o.until {
		return
	}
	again := func() { o.after(o.between(0, 2*o.think), o.next) }
	k := o.choose()
	if o.dev.broken != nil || !o.overlap && o.conflicts(k) {
		again()
		return
	}
	o.asked++
	dev := o.dev
	dev.submit(k)
	answered := false
	k.then = func() {
		if k.err != nil && !o.mayFail(k) {
			o.failf("%s: %v", k, k.err)
		}
		answered = true
		again()
	}
	o.after(30*time.Second, func() { // requests of a removed device are never answered
		if !answered && (dev != o.dev || dev.broken != nil) {
			again()
		}
	})
}

// mayFail reports whether a request may fail. A read or a partial-block change may, if the only
// available replica is unreadable; so may a write to full disks, if the policy says so. The loss of
// a disk or server must cause no other error.
func (o *owner) mayFail(k *call) bool {
	switch {
	case errors.Is(k.err, block.ErrNoSpace):
		return k.op.Mutates() && o.errorOnFull
	case k.op == block.OpRead || k.op.Mutates() && (k.off%blockSize != 0 || k.length%blockSize != 0):
		return (errors.Is(k.err, block.ErrIO) || errors.Is(k.err, block.ErrCorrupt)) && o.unreadable(k)
	}
	return false
}

// unreadable reports whether, for part of the range, every replica may have been unreadable or
// unavailable.
func (o *owner) unreadable(k *call) bool {
	for group := geometry.ExtentGroup(k.off); group <= geometry.ExtentGroup(k.off+k.length-1); group++ {
		r := o.view().ExtentGroup(o.id, group)
		if r != nil && !slices.ContainsFunc(r.Disks, func(id string) bool {
			d := o.net.disk(diskID(id))
			return d.badReads == 0 && o.isIn(d)
		}) {
			return true
		}
	}
	return false
}

func (o *owner) conflicts(k *call) bool {
	return k.op.Mutates() && slices.ContainsFunc(o.dev.pending, func(p *call) bool {
		return p.op.Mutates() && p.off < k.off+k.length && k.off < p.off+p.length
	})
}

func (o *owner) choose() *call {
	off := o.hot[o.rand.IntN(len(o.hot))]
	if o.chance(2) { // anywhere, so that allocation also happens late in a run
		off = o.rand.Int64N(max(o.dev.size, groupSize)/blockSize) * blockSize
	}
	length := int64(blockSize)
	switch o.rand.IntN(10) {
	case 0, 1: // within a block
		at := o.rand.Int64N(blockSize / grain)
		off += at * grain
		length = (1 + o.rand.Int64N(blockSize/grain-at)) * grain
	case 2, 3:
		length = (2 + o.rand.Int64N(6)) * blockSize
	case 4: // across a boundary of sectors
		off += grain
		length = 2 * blockSize
	}
	if end := max(o.dev.size, groupSize); off+length > end {
		off = max(0, end-length)
	}
	k := o.kind(off, length)
	k.fua = k.op.Mutates() && !o.lazy && o.chance(8)
	return k
}

func (o *owner) kind(off, length int64) *call {
	if o.logs && o.chance(95) {
		if o.wrote = !o.wrote; o.wrote {
			return write(off, length)
		}
		return flush()
	}
	switch n := o.rand.IntN(100); {
	case n < 52:
		return write(off, length)
	case n < 78:
		return read(off, length)
	case n < 84:
		return trim(off, length)
	case n < 88:
		return zero(off, length)
	case n < 90:
		k := zero(off, length)
		k.noHole = true
		return k
	case o.lazy && o.chance(98):
		return write(off, length)
	}
	return flush()
}

// burst submits large requests, because the usual workload never fills a window.
func (o *owner) burst() { o.burstOf(8, groupSize/8) }

func (o *owner) burstOf(n int, length int64) {
	for range n {
		k := read(o.rand.Int64N(groupSize/length)*length, length)
		if o.chance(30) {
			k = write(k.off, length)
		}
		o.submitExtra(k)
	}
}

// submitExtra adds a request to the workload, if the device and the rule on overlaps allow it.
func (o *owner) submitExtra(k *call) {
	if o.dev.broken != nil || o.moving || !o.overlap && o.conflicts(k) {
		return
	}
	o.dev.submit(k).then = func() {
		if k.err != nil && !o.mayFail(k) {
			o.failf("%s: %v", k, k.err)
		}
	}
}
