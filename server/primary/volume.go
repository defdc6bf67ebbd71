package primary

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// volume drives one Core. It owns the core's lock and executes its requests and actions. No code
// blocks while it holds mu.
type volume struct {
	m           *Manager
	id          block.VolumeID
	name        string // the id as text, for fault points
	ctx         context.Context
	cancel      context.CancelFunc
	scratchPool sync.Pool  // of *scratch
	work        wait.Group // goroutines, syncs and actions in progress, which close waits for

	mu     sync.Mutex
	core   *core.Core
	wakeup wakeup
	pacing pacing
	alarm  alarm
	timer  writeTimer
	seals  map[*core.Replica]*sealCall // under way
	idle   chan struct{}               // created by drain; closed when no request is running
	// resizing is closed when the pending ConfirmSize returns. It is nil if none is pending.
	resizing chan struct{}
	callDone chan struct{}  // closed when a call returns; nil unless locate is waiting
	slotIn   migrationSlots // where the volume holds a migration slot, or nil
	durable  bool           // set by close if all acknowledged writes were synced

	backup      Backup // of a live restore, or nil
	closeBackup context.CancelFunc
}

// metadataTimeout limits a call to the metadata service. After it, the outcome is unknown.
const metadataTimeout = 10 * time.Second

// scratch is one goroutine's working memory for pump. It is pooled, so that requests allocate
// nothing.
type scratch struct {
	out        core.Output
	finished   []*core.IO
	synced     []*laneSync
	unbuffered []*core.Op // started reads that got no buffer
	batch      iosched.Batch
	ofStream   bool // the goroutine serves only one stream
}

// reported says whether the core knows all results so far.
func (s *scratch) reported() bool { return len(s.finished)+len(s.unbuffered) == 0 }

// newVolume returns a volume that starts working at its first event.
func newVolume(m *Manager, mp, before core.Map) *volume {
	v := &volume{m: m, id: mp.Volume.ID, name: mp.Volume.ID.String(), core: core.New(m.cfg.Geometry, mp, clock.Boot(), before)}
	v.seals = map[*core.Replica]*sealCall{}
	wake := func() { v.event(func(*core.Core) {}) }
	v.core.FollowRelatives(func(to block.DiskID) core.Hold { return m.cfg.Replicas.NewHold(v.id, to, wake) })
	if m.brokenInvariant != nil {
		v.core.CheckInvariants(m.brokenInvariant)
	}
	v.ctx, v.cancel = context.WithCancel(context.Background())
	v.scratchPool.New = func() any { return new(scratch) }
	return v
}

// authorize finds the attachment whose token has this digest.
func (v *volume) authorize(digest [32]byte) (block.AttachmentID, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.core.Authorize(digest)
}

// ask calls f on the core under its lock. Unlike in event, f must cause no work.
func (v *volume) ask[T any](f func(*core.Core) T) T {
	v.mu.Lock()
	defer v.mu.Unlock()
	return f(v.core)
}

// event calls f on the core under its lock and executes the resulting work.
func (v *volume) event(f func(*core.Core)) {
	s := v.scratchPool.Get().(*scratch)
	v.mu.Lock()
	v.core.Now(clock.Boot())
	f(v.core)
	v.pump(s)
	v.scratchPool.Put(s)
}

// pump reports s.finished to the core and executes the core's output, repeatedly, until all
// remaining work is asynchronous. It is called with mu held and releases it. It never waits for a
// client, and waits for a disk only where s.batch or s.ofStream allows it.
func (v *volume) pump(s *scratch) {
	for {
		for _, io := range s.finished {
			v.timer.finished(io)
			v.core.Finished(io)
		}
		clear(s.finished)
		s.finished = s.finished[:0]
		for _, y := range s.synced {
			y.report()
		}
		s.synced = s.synced[:0]
		for _, op := range s.unbuffered {
			v.core.LacksBuffer(op)
			op.Conn().Tag.(*device).deferRead(op)
		}
		clear(s.unbuffered)
		s.unbuffered = s.unbuffered[:0]
		if v.core.NeedsTime() {
			v.core.Now(clock.Boot())
		}
		v.beginWakeup()
		v.core.Take(&s.out)
		v.endWakeup()
		v.timer.started(s.out.Start)
		v.setAlarm()
		v.checkIdle()
		v.unlockAndAct(s)
		for _, r := range s.out.Done {
			complete(r)
		}
		for _, op := range s.out.Start {
			v.run(op, s)
		}
		if s.reported() {
			s.batch.Run()
			return
		}
		v.mu.Lock()
	}
}

// unlockAndAct releases mu and executes the actions in s.out. They count as work from before the
// release, so that close also waits for the calls that they are about to start.
func (v *volume) unlockAndAct(s *scratch) {
	if len(s.out.Actions) > 0 {
		v.work.Add()
		defer v.work.Done()
	}
	v.mu.Unlock()
	for _, a := range s.out.Actions {
		v.do(a, s)
	}
}

// spawn runs f on a new goroutine and reports the IOs that it finished.
func (v *volume) spawn(f func(s *scratch)) {
	v.work.Go(func() {
		s := v.scratchPool.Get().(*scratch)
		f(s)
		v.finish(s)
		v.scratchPool.Put(s)
	})
}

// finish reports s.finished and pumps.
func (v *volume) finish(s *scratch) {
	if len(s.finished) == 0 {
		s.batch.Run()
		return
	}
	v.mu.Lock()
	v.pump(s)
}

// do executes an action: directly if it cannot block, and otherwise on a new goroutine.
func (v *volume) do(a core.Action, s *scratch) {
	switch a := a.(type) {
	case core.SyncReplica:
		a.Replica.Tag.(*lane).sync.start(&s.batch)
	case core.EndLease:
		a.Handle.EndLease(v.core.Generation())
	case core.AbortClone:
		a.Handle.AbortClone(v.core.Generation(), a.Volume)
	case core.Answer:
		a.Conn.Tag.(*device).answer <- a.Err
	case core.CloseConn:
		a.Conn.Stream.Close(a.Reason)
	case core.Report:
		v.m.report(a.Event)
	case core.Retire:
		v.m.retire(v, a.Reason)
	case core.AbortSeal:
		v.abortSeal(a)
	case core.MoveOver:
		v.endMigration()
	default:
		v.work.Go(func() {
			v.call(a)
			v.notifyCallDone()
		})
	}
}

// tick reports the time, the replicas' progress, shared disks and closed links to the core.
func (v *volume) tick(now time.Duration) {
	v.event(func(c *core.Core) {
		v.reportProgress()
		c.SharesDisk(slices.ContainsFunc(c.Replicas(), onSharedDisk))
		c.Tick(now)
		v.tickPacing(now)
		v.followRestore()
		v.timer.due = true
		for _, rep := range c.Replicas() {
			if rep.Handle == nil {
				continue
			}
			if err := rep.Handle.Err(); err != nil {
				c.LinkLost(rep, err)
			}
		}
		c.CloseIfIdle()
	})
}

func (v *volume) hit(point string) error { return v.m.cfg.Fault.Hit(point, v.name) }

func (v *volume) armed(point string) bool { return v.m.cfg.Fault.Armed(point, v.name) }

// minAlarm is the shortest wait for held requests. At high limits, each alarm starts a batch.
const minAlarm = time.Millisecond

// alarm wakes the core when a request that it holds back may start. The volume's mu guards it.
type alarm struct {
	timer *time.Timer // created on first use
	set   bool
	at    time.Duration
}

// setAlarm makes the alarm ring no later than the core needs it; mu is held.
func (v *volume) setAlarm() {
	a := &v.alarm
	at, held := v.core.HeldUntil()
	if !held || a.set && a.at <= at {
		return
	}
	a.set, a.at = true, at
	wait := max(at-clock.Boot(), minAlarm)
	if a.timer == nil {
		a.timer = time.AfterFunc(wait, v.ringAlarm)
	} else {
		a.timer.Reset(wait)
	}
}

// ringAlarm starts the requests that are due. It may run after the core has ended, and then starts
// nothing.
func (v *volume) ringAlarm() {
	s := v.scratchPool.Get().(*scratch)
	v.mu.Lock()
	v.alarm.set = false
	v.pump(s)
	v.scratchPool.Put(s)
}

// announce tells a stream of new limits; the volume's mu is held.
func (d *device) announce(l block.Limits) {
	d.limits = l
	d.stream.Limit(l, d.overrun)
}

func (d *device) overrun() { d.v.event(func(c *core.Core) { c.Overrun(&d.conn) }) }

// onSharedDisk reports whether another volume has recently used the disk of a replica in service.
func onSharedDisk(rep *core.Replica) bool { return rep.ServesClients() && rep.Handle.Shared() }

// The driver's part in telling slow replicas from dead ones: it passes on what the replicas observe,
// and which calls wait for them. The core decides. See "Slow or dead" in LOAD.md.

// reportProgress tells the core what each replica has observed; mu is held.
func (v *volume) reportProgress() {
	for _, rep := range v.core.Replicas() {
		replica := rep.Handle
		if call := v.seals[rep]; call != nil {
			replica = call.replica
		}
		if replica == nil {
			continue
		}
		if replica.Congested() {
			v.core.Congested(rep)
		}
		v.core.StandsStill(rep, replica.Standstill())
	}
}

// beginStep lets the core watch a call to a replica until end is called. An action may involve
// several replicas, and only its single calls show which one hangs.
func (v *volume) beginStep(rep *core.Replica) (end func()) {
	v.mu.Lock()
	defer v.mu.Unlock()
	began := v.core.BeginStep(rep)
	return func() {
		v.mu.Lock()
		defer v.mu.Unlock()
		v.core.EndStep(rep, began)
	}
}

// Dependents returns the open volumes whose requests may wait for a disk: they use a replica on it,
// or are sealing one, even if the metadata does not name it yet.
func (m *Manager) Dependents(disk block.DiskID) (ids []block.VolumeID) {
	for _, v := range m.openVolumes() {
		v.mu.Lock()
		if slices.ContainsFunc(v.core.Replicas(), func(rep *core.Replica) bool { return rep.Disk == disk && rep.MayDelay() }) {
			ids = append(ids, v.id)
		}
		v.mu.Unlock()
	}
	return ids
}
