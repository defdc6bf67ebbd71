package primary

import (
	"context"
	"errors"
	"fmt"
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
		if v.core.asksTime() {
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

// run does a request as far as that does not block, and hands off the rest.
func (v *volume) run(op *Op, s *scratch) {
	if r := op.Req; r.Op == block.OpRead {
		if op.resumed() || r.Stream.TryReadBuffer(r) {
			v.read(op, s)
		} else {
			op.conn.Tag.(*device).later(op)
		}
		return
	}
	if s.apart || v.m.cfg.Fault != nil {
		v.spawn(func(s *scratch) {
			if err := v.hit("primary.write"); err != nil {
				fail(op, err, s)
				return
			}
			v.write(op, s)
		})
		return
	}
	v.write(op, s)
}

// read fills the buffer of a read.
func (v *volume) read(op *Op, s *scratch) {
	r := op.Req
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Data = r.Data[io.Offset-r.Offset:][:io.Length]
	}
	for i, left := 0, op.post(); left > 0; i++ { // an IO handed off may be the last: op is not ours after that
		io := &op.IOs[i]
		if io.far {
			continue
		}
		left--
		done := true
		if io.Copy == nil {
			clear(io.Data)
		} else {
			done, io.Err = io.Member.TryRead(io.Generation, io.Data, io.Offset)
		}
		if done || io.Err != nil {
			s.finished = append(s.finished, io)
		} else if !s.post(io) {
			io.Copy.Tag.(*lane).put(io)
		}
	}
}

// write reserves space for all of an operation before it begins with any of it.
func (v *volume) write(op *Op, s *scratch) {
	n := len(op.IOs)
	for i := range n {
		io := &op.IOs[i]
		if err := io.Member.Reserve(&io.IO); err != nil {
			for j := range i {
				op.IOs[j].Member.Release(&op.IOs[j].IO)
			}
			failOne(op, i, err, s)
			return
		}
	}
	for i, left := 0, op.post(); left > 0; i++ {
		io := &op.IOs[i]
		if io.far {
			continue
		}
		left--
		var done bool
		done, io.Err = io.Member.TryWrite(&io.IO)
		switch {
		case done || io.Err != nil:
			s.finished = append(s.finished, io)
		case s.post(io), s.inline.put(io):
		default:
			io.Copy.Tag.(*lane).put(io)
		}
	}
}

// post sends an op's IOs that go to copies behind links, and returns how many
// there are beside. With none the op is not the caller's any more.
func (op *Op) post() (left int) {
	for i := range op.IOs {
		if !op.IOs[i].far {
			left++
		}
	}
	far := len(op.IOs) - left
	for i := 0; far > 0; i++ {
		if io := &op.IOs[i]; io.far {
			far--
			io.Copy.Tag.(*lane).post(io)
		}
	}
	return left
}

// failOne finishes an op of which nothing was done because of its i-th IO.
func failOne(op *Op, i int, err error, s *scratch) {
	op.IOs[i].Err, op.Undone = err, true
	for k := range op.IOs {
		s.finished = append(s.finished, &op.IOs[k])
	}
}

func fail(op *Op, err error, s *scratch) { failOne(op, 0, err, s) }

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
		for _, cp := range c.copies {
			if m, ok := cp.Member.(congestible); ok && m.Congested() {
				c.Congested(cp)
			}
		}
		c.Tick(now)
		for _, cp := range c.copies {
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

// checkIdle lets close go on; mu is held.
func (v *volume) checkIdle() {
	if v.idle != nil && v.core.Running() == 0 {
		select {
		case <-v.idle:
		default:
			close(v.idle)
		}
	}
}

// close ends the volume in order: nothing new, what runs finishes, every
// member is synced, calls end, goroutines are joined. With ctx over it returns
// without having waited for the rest.
func (v *volume) close(ctx context.Context) error {
	defer v.moveOver()
	if err := v.drain(ctx, (*Core).Stop); err != nil {
		v.cancel()
		v.hangUpAll()
		return err
	}
	err := v.syncAll(ctx)
	v.cancel()
	v.hangUpAll()
	joined := make(chan struct{})
	go func() {
		v.wg.Wait()
		close(joined)
	}()
	select {
	case <-joined:
		return err
	case <-ctx.Done():
		return fmt.Errorf("%w: volume %s: a call did not end", block.ErrUnavailable, v.name)
	}
}

// drain ends what the core begins, and waits for what runs.
func (v *volume) drain(ctx context.Context, end func(*Core)) error {
	var idle chan struct{}
	v.event(func(c *Core) {
		if v.idle == nil {
			v.idle = make(chan struct{})
		}
		idle = v.idle
		end(c)
	})
	select {
	case <-idle:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: volume %s: requests are still in flight", block.ErrUnavailable, v.name)
	}
}

// syncAll makes what was acknowledged durable; a deposed volume leaves that to
// whoever serves. Nothing is written after it, so that where every copy was
// synced no mark is needed: a reboot that follows an orderly stop costs nothing.
// Members behind links may be stopping as well: those that miss this say so by their marks.
func (v *volume) syncAll(ctx context.Context) error {
	v.mu.Lock()
	g, upto, equal := v.core.Generation(), v.core.sequence, v.core.equal()
	var live []*Copy
	whole := true // every run is on a copy that is synced now
	for _, cp := range v.core.copies {
		if cp.flushed() && cp.syncable() { // also one that may have been taken in
			live = append(live, cp)
			equal = equal && cp.state == copyLive
		} else {
			whole = whole && (!cp.counts() || v.core.elsewhere(cp, isComplete))
			equal = equal && cp.runs == 0
		}
	}
	v.mu.Unlock()
	errs := make([]error, len(live))
	var calls sync.WaitGroup
	for i, cp := range live {
		calls.Go(func() { errs[i] = v.await(ctx, func() error { return cp.Member.Sync(ctx, g) }) })
	}
	calls.Wait()
	durable := whole && errors.Join(errs...) == nil
	v.mu.Lock()
	v.durable = durable
	v.mu.Unlock()
	for i, cp := range live {
		switch err := errs[i]; {
		case err == nil:
			calls.Go(func() { // a mark too many is harmless
				_ = v.await(ctx, func() error { return cp.Member.ClearMarks(ctx, g, upto, equal && durable) })
			})
		case cp.near && !errors.Is(err, block.ErrStale):
			errs[i] = fmt.Errorf("volume %s: last sync of disk %s: %w", v.name, cp.Disk, err)
		default:
			errs[i] = nil
		}
	}
	calls.Wait()
	return errors.Join(errs...)
}

// await makes a call on a member, and does not wait for a disk that hangs when ctx is over.
func (v *volume) await(ctx context.Context, call func() error) error {
	done := make(chan error, 1)
	v.wg.Go(func() { done <- call() })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return fmt.Errorf("%w: it did not end in time", block.ErrUnavailable)
	}
}

// hangUp ends the use of a member, so that its disk can close the image.
func hangUp(m Member) {
	switch m := m.(type) {
	case Poster:
		m.Close()
	case abandoner:
		m.Abandon()
	}
}

// hangUpAll ends the links of a volume that serves no more.
func (v *volume) hangUpAll() {
	v.mu.Lock()
	var members []Member
	for _, cp := range v.core.copies {
		members = append(members, cp.Member)
	}
	v.mu.Unlock()
	for _, m := range members {
		hangUp(m)
	}
}

// settleTime bounds how long a new connection waits for a size that is being committed.
const settleTime = time.Second

// settle says that a size is being committed, until the returned function is called.
func (v *volume) settle() (settled func()) {
	ch := make(chan struct{})
	v.mu.Lock()
	v.settling = ch
	v.mu.Unlock()
	return func() {
		v.mu.Lock()
		v.settling = nil
		v.mu.Unlock()
		close(ch)
	}
}

// awaitSize waits for a size that is being committed: whoever asked for the growth is
// answered when the state machine has it, which is a moment before this server hears of it,
// and expects to find it by a new connection. Without the metadata service connections go on.
func (v *volume) awaitSize(ctx context.Context) {
	v.mu.Lock()
	ch := v.settling
	v.mu.Unlock()
	if ch == nil {
		return
	}
	t := time.NewTimer(settleTime)
	defer t.Stop()
	select {
	case <-ch:
	case <-t.C:
	case <-ctx.Done():
	}
}
