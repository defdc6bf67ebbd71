package sim

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// volume drives one core as the production I/O driver does. It runs the core's operations and
// actions at times that the scheduler chooses.
type volume struct {
	*server
	id        block.VolumeID
	core      *core.Core // nil: the grant is under way
	replicas  []*core.Replica
	was       map[*core.Replica]string // the replicas' last observed states
	sealing   map[*core.Replica]*handle
	waiting   []func(*volume, error)
	stuck     bool // its migrations never get a slot
	early     bool // changed before it was open
	out       core.Output
	failed    []*core.IO    // finished in line
	busy      bool          // pump runs
	leaves    bool          // it is handed over
	successor string        // the node that it is handed to; empty: any
	alarmAt   time.Duration // when the core is next woken for held requests
}

// opened is the end of the grant.
func (v *volume) opened(m, before core.Map, err error) {
	waiting := v.waiting
	v.waiting = nil
	if err != nil {
		v.volumes = slices.DeleteFunc(v.volumes, func(o *volume) bool { return o == v })
		if v.early { // the change must still be handled
			v.server.changed(v.id)
		}
	} else {
		v.core = core.New(v.geometry, m, v.now, before)
		v.sealing = map[*core.Replica]*handle{}
		order := copyorder.New(v.control.state.View) // it does not run, so only ticks end a wait
		v.core.FollowRelatives(func(to block.DiskID) core.Hold { return order.Hold(v.id, to, nil) })
		v.core.CheckInvariants(func(err error) { v.failf("%v", err) })
		v.tracef("volume: opened in generation %d, cache epoch %d", m.Generation, m.Volume.CacheEpoch)
		v.event(func(c *core.Core) {
			c.Tick(v.now)
			if v.early {
				c.Changed()
			}
		})
	}
	for _, f := range waiting {
		f(v, err)
	}
}

func (v *volume) changed() {
	if v.core == nil {
		v.early = true
		return
	}
	v.event((*core.Core).Changed)
}

func (v *volume) connect(c *conn, id block.AttachmentID) {
	if !c.served { // it closed while its volume was opened
		return
	}
	c.volume = v
	c.core = c.identity(id)
	v.event(func(k *core.Core) {
		k.Now(v.now)
		k.Connect(&c.core)
	})
}

// tick gives the core the time, and reports links that ended while idle.
func (v *volume) tick() {
	v.event(func(c *core.Core) {
		for _, rep := range v.replicas {
			if l := linkOf(rep.Handle); l != nil && l.broken {
				c.LinkLost(rep, l.lost())
			}
		}
		for _, rep := range c.Replicas() {
			if m := v.current(rep); m != nil && m.congested() {
				c.Congested(rep)
			}
		}
		c.SharesDisk(v.switches.sharedDisks)
		c.Tick(v.now)
		if c.Restoring() {
			c.SetRestoreWindows(v.switches.backup.window, 3)
		}
		c.CloseIfIdle()
	})
}

// current returns the handle that a replica's calls use, or nil.
func (v *volume) current(rep *core.Replica) *handle {
	if m := v.sealing[rep]; m != nil || rep.Handle == nil {
		return m
	}
	return handleOf(rep.Handle)
}

// event feeds an event to the core and carries out the resulting work.
func (v *volume) event(f func(*core.Core)) {
	if v.core == nil {
		return
	}
	f(v.core)
	v.look()
	v.pump()
}

func (v *volume) pump() {
	if v.busy {
		v.failf("sim: an event while the core's output is carried out")
	}
	v.busy = true
	for {
		v.core.Now(v.now)
		v.core.Take(&v.out)
		v.look()
		if len(v.out.Actions)+len(v.out.Done)+len(v.out.Start) == 0 {
			break
		}
		for _, a := range v.out.Actions {
			v.do(a)
		}
		for _, r := range v.out.Done {
			v.noteDone(r)
			v.passBuffer(r)
			r.Slot.(*conn).complete(r)
		}
		for _, op := range v.out.Start {
			v.run(op)
		}
		for _, io := range v.failed {
			v.core.Finished(io)
		}
		v.failed = v.failed[:0]
	}
	v.busy = false
	v.setAlarm()
}

// setAlarm wakes the core when a request that it holds back may start.
func (v *volume) setAlarm() {
	at, held := v.core.HeldUntil()
	if !held || v.now < v.alarmAt && v.alarmAt <= at {
		return
	}
	v.alarmAt = max(at, v.now+time.Millisecond)
	v.later(v.alarmAt-v.now, v.pump)
}

// do carries out an action.
func (v *volume) do(a core.Action) {
	ctx, g := context.Background(), v.core.Generation()
	switch a := a.(type) {
	case core.SealReplica:
		v.seal(a)
	case core.AskLease:
		m := a.Replica.Handle
		v.ask(m, func() error { return m.GrantLease(ctx, g) }, func(err error) { v.event(func(c *core.Core) { c.LeaseGranted(a.Replica, err) }) })
	case core.SyncReplica:
		v.count("sync: separate")
		handleOf(a.Replica.Handle).there(v.delay(syncs), v.prepareSync(a.Replica))
	case core.AllocateGroups:
		m := a.Replica.Handle
		v.call(allocations, m, func() error {
			err := m.Allocate(ctx, g, a.ExtentGroups)
			v.tracef("disk %d: birth of %v: %s", diskOf(m), a.ExtentGroups, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Allocated(a.Replica, err) }) })
	case core.GrowReplica:
		v.call(grows, a.Replica.Handle, func() error { return a.Replica.Handle.Grow(ctx, g, a.Size) },
			func(err error) { v.event(func(c *core.Core) { c.Grown(a.Replica, err) }) })
	case core.ClearDirtyBits:
		v.clearDirtyBits(a)
	case core.RestoreGroups:
		m := a.Replica.Handle
		v.call(allocations, m, func() error {
			handleOf(m).disk.posted.finish()
			err := m.Restore(ctx, g, a.ExtentGroups)
			v.noteErased(m, err, a.ExtentGroups...)
			v.tracef("disk %d: restore %v: %s", diskOf(m), a.ExtentGroups, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Restored(a.Replica, err) }) })
	case core.ArriveGroups:
		m := a.Replica.Handle
		v.call(allocations, m, func() error {
			handleOf(m).disk.posted.finish()
			err := m.Arrive(ctx, g, a.ExtentGroups)
			v.noteErased(m, err, a.ExtentGroups...)
			if len(a.ExtentGroups) > 1 {
				v.count("migration: batch")
			}
			for _, group := range a.ExtentGroups {
				v.tracef("disk %d: run %d arrives: %s", diskOf(m), group, outcome(err))
			}
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Arrived(a.Replica, err) }) })
	case core.SettleGroups:
		m := a.Replica.Handle
		v.call(allocations, m, func() error {
			handleOf(m).disk.posted.finish()
			err := m.Settle(ctx, g, a.Here, a.Gone)
			v.noteErased(m, err, a.Gone...)
			v.tracef("disk %d: runs %v are here, %v are gone: %s", diskOf(m), a.Here, a.Gone, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Settled(a, err) }) })
	default:
		v.copyData(a)
	}
}

// copyData carries out an action of a clone, a repair or a layout record.
func (v *volume) copyData(a core.Action) {
	switch a := a.(type) {
	case core.StoreLayout:
		v.storeLayout(a)
	case core.StoreStamp:
		v.storeStamp(a)
	case core.Check:
		v.check(a)
	case core.Survey:
		v.survey(a)
	case core.ListStale:
		v.listStale(a)
	case core.StartClone:
		v.startClone(a)
	case core.AwaitClone:
		v.awaitClone(a)
	case core.ReadDirtyBits:
		v.readDirtyBits(a, a.Of, nil)
	case core.Fetch:
		v.fetch(a)
	case core.RepairRange:
		v.repairRange(a)
	default:
		v.askControl(a)
	}
}

// askControl carries out an action addressed to the metadata service.
func (v *volume) askControl(a core.Action) {
	switch a := a.(type) {
	case core.Place:
		life := v.life
		v.control.place(v.node, v.id, a.ExtentGroups, func(groups []core.ExtentGroup, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.Placed(groups, err) }) })
		})
	case core.Replace:
		if v.stuck {
			break
		}
		life := v.life
		v.control.replace(v.id, a.ExtentGroup, func(group core.ExtentGroup, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.Replaced(group, err) }) })
		})
	case core.ReportFull:
		life := v.life
		v.control.reportFull(v.id, a, func(r core.Remedy, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.FullReported(a, r, err) }) })
		})
	case core.MeetGroup:
		v.meetGroup(a)
	case core.ReportScrub:
		v.reportScrub(a)
	case core.ReportRestore:
		v.reportRestore(a)
	case core.ReportStamps:
		v.reportStamps(a)
	case core.AskTurn:
		v.takeTurn(a)
	case core.MoveOver: // nothing limits moves here
	case core.Send:
		v.send(a)
	case core.ReadMap:
		life := v.life
		v.consult("map", v.id, func(m core.Map, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.MapRead(m, err) }) })
		})
	default:
		v.tell(a)
	}
}

// tell carries out an action that has no reply.
func (v *volume) tell(a core.Action) {
	switch a := a.(type) {
	case core.EndLease:
		v.ask(a.Handle, func() error {
			a.Handle.EndLease(v.core.Generation())
			return nil
		}, func(error) {})
	case core.AbortClone:
		v.ask(a.Handle, func() error {
			a.Handle.AbortClone(v.core.Generation(), a.Volume)
			return nil
		}, func(error) {})
	case core.AbortSeal:
		v.abortSeal(a)
	case core.HangUp:
		v.later(0, a.Handle.Close)
	case core.CloseConn:
		c := a.Conn.Tag.(*conn)
		v.tracef("conn %d: closed by the server: %s", c.n, outcome(a.Reason))
		v.later(0, c.serverClose)
	case core.Answer:
		a.Conn.Tag.(*conn).answer(a.Err)
	case core.Report:
		v.tracef("report: %s", a.Event.Type)
		v.reports = append(v.reports, a.Event)
		v.count("event: %s", a.Event.Type)
		v.net.judgeEvent(a.Event)
	case core.Retire:
		v.tracef("volume: retired: %s", outcome(a.Reason))
		v.volumes = slices.DeleteFunc(v.volumes, func(o *volume) bool { return o == v })
		v.hangUp()
		v.server.changed(v.id) // pending work may be left for the next primary
	default:
		v.failf("sim: no such action: %T", a)
	}
}

// diskOf is the number of a replica's disk, for the trace.
func diskOf(m replicaio.Replica) int { return handleOf(m).disk.n }

func (v *volume) send(a core.Send) {
	life := v.life
	kind, cmd := fenced(a.Fence, a.Command)
	v.propose(kind, cmd, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		v.post(life, func() {
			v.event(func(c *core.Core) { c.Proposed(a.Fence.Version+1, err) })
		})
	})
}

// errGone is the error that a client gets when its server is down.
var errGone = errors.New("connection reset")
