package primary

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/clock"
)

// volume drives one Core: it holds the lock around it, runs what it starts and
// carries out its actions. Nothing under mu blocks.
type volume struct {
	m      *Manager
	id     block.VolumeID
	name   string // the id as text, for fault points
	ctx    context.Context
	cancel context.CancelFunc
	scraps sync.Pool      // of *scratch
	wg     sync.WaitGroup // every goroutine of this volume

	mu     sync.Mutex
	core   *Core
	wakeup wakeup
	idle   chan struct{} // closed when the core is over and nothing runs; made by close
	// settling is closed when the size that is being committed has its outcome; nil: none is.
	settling chan struct{}
	heard    chan struct{} // closed when a call was answered, since look waits for one; nil: it does not
	moving   bool          // it has one of the manager's places for moves
	durable  bool          // what was acknowledged is, on every copy in service: set by close
}

const (
	sealTimeout     = 10 * time.Second // a seal that cannot drain by then: unreachable
	metadataTimeout = 10 * time.Second // after that the outcome is unknown
)

// scratch is what one goroutine needs to pump; reused, so that nothing is allocated per request.
type scratch struct {
	out      Output
	finished []*IO
	inline   inline
	posted   Member // has something that was posted and not submitted; nil: none
	apart    bool   // its goroutine is needed elsewhere: a frozen file system must not hold it up
}

// post begins an IO on a disk of this server, at the latest with submit, while no goroutine waits. False: nothing happened.
func (s *scratch) post(io *IO) bool {
	m := io.Member // once it is posted the IO is not ours
	if !io.Copy.Tag.(*lane).tryPost(io) {
		return false
	}
	if s.posted != m {
		s.submit(false)
		s.posted = m
	}
	return true
}

// submit begins what was posted. With wait it may wait for the disk.
func (s *scratch) submit(wait bool) {
	if m := s.posted; m != nil {
		s.posted = nil
		m.Submit(wait)
	}
}

// newVolume is a volume that does nothing yet: the first event lets it begin.
func newVolume(m *Manager, mp, before Map) *volume {
	v := &volume{m: m, id: mp.Volume.ID, name: mp.Volume.ID.String(), core: NewCore(m.cfg.Geometry, mp, clock.Boot(), before)}
	v.ctx, v.cancel = context.WithCancel(context.Background())
	v.scraps.New = func() any {
		s := new(scratch)
		s.inline.handOff = func() { v.handOff(&s.inline) }
		return s
	}
	return v
}

// authorize finds the attachment whose token has this digest.
func (v *volume) authorize(digest [32]byte) (block.AttachmentID, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.core.Authorize(digest)
}

// over reports whether the volume is not served here any more.
func (v *volume) over() bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.core.Over() != nil
}

// event feeds the core and does what comes of it. Writes that begin with that have goroutines of their own.
func (v *volume) event(f func(*Core)) {
	s := v.scraps.Get().(*scratch)
	s.apart = true
	v.mu.Lock()
	v.core.Now(clock.Boot())
	f(v.core)
	v.pump(s)
	s.apart = false
	v.scraps.Put(s)
}

// pump is called with mu held, after events, and returns without it. It reports
// s.finished, does what the core wants, and so on, until the rest is in other hands. It never waits for a client, and for a disk only in doInline.
func (v *volume) pump(s *scratch) {
	for {
		for _, io := range s.finished {
			v.core.Finished(io)
		}
		clear(s.finished)
		s.finished = s.finished[:0]
		if v.core.NeedsTime() {
			v.core.Now(clock.Boot())
		}
		v.beginWakeup()
		v.core.Take(&s.out)
		v.endWakeup()
		v.checkIdle()
		v.mu.Unlock()
		for _, a := range s.out.Actions {
			v.do(a)
		}
		for _, r := range s.out.Done {
			complete(r)
		}
		for _, op := range s.out.Start {
			v.run(op, s)
		}
		if len(s.finished) == 0 {
			v.doInline(s)
		}
		if len(s.finished) == 0 {
			return
		}
		v.mu.Lock()
	}
}

// spawn runs f on a goroutine of its own and reports what it finished.
func (v *volume) spawn(f func(s *scratch)) {
	v.wg.Go(func() {
		s := v.scraps.Get().(*scratch)
		f(s)
		v.finish(s)
		v.scraps.Put(s)
	})
}

// finish reports s.finished and pumps.
func (v *volume) finish(s *scratch) {
	if len(s.finished) == 0 {
		s.submit(false)
		return
	}
	v.mu.Lock()
	v.pump(s)
}

// do carries out an action on a goroutine of its own, or at once if it cannot block.
func (v *volume) do(a Action) {
	switch a := a.(type) {
	case SyncCopy:
		l := a.Copy.Tag.(*lane)
		v.wg.Add(1)
		go l.sync()
	case EndPromise:
		a.Member.EndPromise(v.core.Generation())
	case EndCut:
		a.Member.EndCut(v.core.Generation(), a.Volume)
	case Answer:
		a.Conn.Tag.(*device).answer <- a.Err
	case CloseConn:
		a.Conn.Stream.Close(a.Reason)
	case Report:
		v.m.report(a.Event)
	case Retire:
		v.m.retire(v, a.Reason)
	case MoveOver:
		v.moveOver()
	default:
		v.wg.Go(func() {
			v.call(a)
			v.hear()
		})
	}
}

// tick tells the core the time, and of links that ended while nobody used them.
func (v *volume) tick(now time.Duration) {
	v.event(func(c *Core) {
		for _, cp := range c.Copies() {
			if m, ok := cp.Member.(congestible); ok && m.Congested() {
				c.Congested(cp)
			}
		}
		c.Tick(now)
		for _, cp := range c.Copies() {
			if p, far := cp.Member.(Poster); far {
				if err := p.Err(); err != nil {
					c.LinkLost(cp, err)
				}
			}
		}
		c.CloseIfIdle()
	})
}

func (v *volume) hit(point string) error { return v.m.cfg.Fault.Hit(point, v.name) }

// congestible is a Member that can tell overload from failure.
type congestible interface {
	// Congested reports whether its disk or server is working off a backlog. It does not block.
	Congested() bool
}

// abandoner is a Member on this server that holds resources until it is told otherwise.
type abandoner interface {
	// Abandon says that the primary will not use it again. It does not block.
	Abandon()
}
