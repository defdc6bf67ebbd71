package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// postedIO schedules the asynchronous work of one open instance of a disk. "Posted I/O" in DESIGN.md
// describes it.
type postedIO struct {
	*world
	disk    *disk
	queue   *vfstest.Queue
	latency time.Duration // the usual limit of a transfer's or a task's delay

	steps   []*step                // scheduled and not yet run
	running map[block.VolumeID]int // operations that are posted and not completed
	inTask  bool                   // a task of the store is running
}

// step is the completion of a transfer, or a task that production runs on a goroutine.
type step struct{ run func() }

func newPostedIO(d *disk) *postedIO {
	p := &postedIO{world: d.host.world, disk: d, queue: vfstest.NewQueue(0), running: map[block.VolumeID]int{}}
	if d.host.mode == image.Direct {
		p.latency = oneOf(p.rand, 500*time.Microsecond, 5*time.Millisecond, 20*time.Millisecond)
		p.queue = vfstest.NewQueue(p.rand.Uint64())
		p.queue.FailOneIn, p.queue.DeclineOneIn = oneOf(p.rand, 0, 50, 5), oneOf(p.rand, 0, 0, 10)
		// A save waits for its own reads and for the writes of its log.
		p.queue.Keep = func(op vfstest.Op) bool { return op.Kind == "write" && op.Name == dataFile }
		p.queue.Started = p.started
	}
	return p
}

// started schedules the completion of a transfer. Some of its data may move earlier.
func (p *postedIO) started(t *vfstest.Transfer) {
	k := writes
	if t.Kind == "read" {
		k = reads
	}
	if p.inTask { // post submits all others
		p.count("posted: write after a save")
	}
	if p.chance(30) {
		p.queue.Advance()
	}
	complete := p.addStep(func() {
		if p.queue.InFlight()[0] != t {
			p.count("posted: reordered")
		}
		p.tracef("disk %d: posted %s [%d, +%d) ends", p.disk.n, t.Kind, t.Offset, t.Length)
		p.queue.Complete(t)
	})
	p.after(p.delay(), func() { p.disk.do(k, complete) })
}

// spawn implements replica.Config.Go.
func (p *postedIO) spawn(task func()) {
	p.after(p.delay(), p.addStep(func() {
		p.inTask = true
		task()
		p.inTask = false
	}))
}

func (p *postedIO) delay() time.Duration {
	switch {
	case p.disk.host.mode != image.Direct:
		return time.Millisecond
	case p.chance(2):
		return p.between(0, 100*time.Millisecond)
	}
	return p.between(0, p.latency)
}

// addStep returns the event that runs a step, unless finish has run it or the process has ended.
func (p *postedIO) addStep(run func()) (event func()) {
	s, owner := &step{run}, p.disk.host.server
	life := owner.life
	p.steps = append(p.steps, s)
	return func() {
		owner.post(life, func() {
			if n := slices.Index(p.steps, s); n >= 0 && !p.disk.host.dead {
				p.runStep(n)
				p.disk.reopenIfEnded()
			}
		})
	}
}

func (p *postedIO) runStep(n int) {
	s := p.steps[n]
	p.steps = slices.Delete(p.steps, n, n+1)
	s.run()
}

// finish completes all posted operations now, in random order. It must precede a call that may wait
// for them, because that would block the simulator's only goroutine.
func (p *postedIO) finish() {
	for p.busy() {
		if len(p.steps) == 0 {
			p.failf("disk %d: a posted operation will never complete", p.disk.n)
		}
		p.runStep(p.rand.IntN(len(p.steps)))
	}
}

// beforeChainEdit precedes a call that may edit a chain of snapshots, which waits for the writes of
// its base.
func (m *handle) beforeChainEdit() {
	if len(m.near.net.moments) > 0 {
		m.disk.posted.finish()
	}
}

func (p *postedIO) busy() bool {
	for _, n := range p.running {
		if n > 0 {
			return true
		}
	}
	return false
}

// meet counts an event that falls between the post and the completion of a replica's operation.
func (p *postedIO) meet(volume block.VolumeID, event string) {
	if p.running[volume] > 0 {
		p.count("posted: meets %s", event)
	}
}

// interrupt leaves the transfers of an ending process partly done.
func (d *disk) interrupt(event string) {
	if d.store != nil && d.posted.busy() {
		d.host.count("posted: meets %s", event)
		d.posted.queue.Advance()
	}
}

var errAtFence = fmt.Errorf("%w at the fence", errWaits)

// seal fails with errAtFence while the replica has posted operations. The fence stays closed then,
// and the simulator repeats the call.
func (m *handle) seal(by block.Seal) (block.Sealed, error) {
	p := m.disk.posted
	if p.running[m.volume] == 0 {
		return m.Seal(context.Background(), by)
	}
	sealed, err := m.Seal(&impatient{Context: context.Background()}, by)
	if errors.Is(err, errAtFence) {
		p.meet(m.volume, "a seal")
	} else if err == nil || errors.Is(err, errWaits) { // the wait for a lease comes later
		p.failf("disk %d: a seal did not wait for %d posted operations", m.disk.n, p.running[m.volume])
	}
	return sealed, err
}

// impatient is a context that ends after its first use. A seal thus gets its turn, and gives up when
// it waits at the fence. With a context that has already ended, select would decide that at random.
type impatient struct {
	context.Context
	used bool
}

func (c *impatient) Done() <-chan struct{} {
	done := make(chan struct{})
	if c.used {
		close(done)
	}
	c.used = true
	return done
}

func (*impatient) Err() error { return errAtFence }
