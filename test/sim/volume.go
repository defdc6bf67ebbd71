package sim

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/member"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// volume drives one core as the production I/O driver does. It runs the core's operations and
// actions at times that the scheduler chooses.
type volume struct {
	*server
	id        block.VolumeID
	core      *core.Core // nil: the grant is under way
	copies    []*core.Copy
	was       map[*core.Copy]string // the replicas' last observed states
	sealing   map[*core.Copy]*handle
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
		v.sealing = map[*core.Copy]*handle{}
		order := copyorder.New(v.cell.state.View) // it does not run, so only ticks end a wait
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
		for _, cp := range v.copies {
			if l := linkOf(cp.Member); l != nil && l.broken {
				c.LinkLost(cp, l.lost())
			}
			if m := v.current(cp); m != nil && m.congested() {
				c.Congested(cp)
			}
		}
		c.SharesDisk(v.switches.sharedDisks)
		c.Tick(v.now)
		c.CloseIfIdle()
	})
}

// current returns the handle that a replica's calls use, or nil.
func (v *volume) current(cp *core.Copy) *handle {
	if m := v.sealing[cp]; m != nil || cp.Member == nil {
		return m
	}
	return handleOf(cp.Member)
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
	case core.SealCopy:
		v.seal(a)
	case core.AskPromise:
		m := a.Copy.Member
		v.ask(m, func() error { return m.Promise(ctx, g) }, func(err error) { v.event(func(c *core.Core) { c.Promised(a.Copy, err) }) })
	case core.SyncCopy:
		v.count("sync: separate")
		handleOf(a.Copy.Member).there(v.delay(syncs), v.prepareSync(a.Copy))
	case core.BirthRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
			err := m.Birth(ctx, g, a.Runs)
			v.tracef("disk %d: birth of %v: %s", diskOf(m), a.Runs, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Born(a.Copy, err) }) })
	case core.GrowCopy:
		v.call(grows, a.Copy.Member, func() error { return a.Copy.Member.Grow(ctx, g, a.Size) },
			func(err error) { v.event(func(c *core.Core) { c.Grown(a.Copy, err) }) })
	case core.ClearMarks:
		v.clearMarks(a)
	case core.RestoreRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
			handleOf(m).disk.posted.finish()
			err := m.Restore(ctx, g, a.Runs)
			v.noteErased(m, err, a.Runs...)
			v.tracef("disk %d: restore %v: %s", diskOf(m), a.Runs, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Restored(a.Copy, err) }) })
	case core.ArriveRun:
		m := a.Copy.Member
		v.call(births, m, func() error {
			handleOf(m).disk.posted.finish()
			err := m.Arrive(ctx, g, []block.RunIndex{a.Run})
			v.noteErased(m, err, a.Run)
			v.tracef("disk %d: run %d arrives: %s", diskOf(m), a.Run, outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.Arrived(a.Copy, err) }) })
	case core.SettleRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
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
	case core.CutCopy:
		v.cutCopy(a)
	case core.FinishCopy:
		v.finishCopy(a)
	case core.ReadMarks:
		v.readMarks(a, a.Of, nil)
	case core.Equalise:
		v.equalise(a)
	default:
		v.askCell(a)
	}
}

// askCell carries out an action addressed to the metadata service.
func (v *volume) askCell(a core.Action) {
	switch a := a.(type) {
	case core.Place:
		life := v.life
		v.cell.place(v.node, v.id, a.Runs, func(runs []core.Run, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.Placed(runs, err) }) })
		})
	case core.Replace:
		if v.stuck {
			break
		}
		life := v.life
		v.cell.replace(v.id, a.Run, func(run core.Run, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.Replaced(run, err) }) })
		})
	case core.ReportFull:
		life := v.life
		v.cell.reportFull(v.id, a, func(r core.Remedy, err error) {
			v.post(life, func() { v.event(func(c *core.Core) { c.FullReported(a, r, err) }) })
		})
	case core.MeetGroup:
		v.meetGroup(a)
	case core.ReportScrub:
		v.reportScrub(a)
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
	case core.EndPromise:
		v.ask(a.Member, func() error {
			a.Member.EndPromise(v.core.Generation())
			return nil
		}, func(error) {})
	case core.EndCut:
		v.ask(a.Member, func() error {
			a.Member.EndCut(v.core.Generation(), a.Volume)
			return nil
		}, func(error) {})
	case core.AbortSeal:
		v.abortSeal(a)
	case core.HangUp:
		v.later(0, a.Member.Close)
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
func diskOf(m member.Replica) int { return handleOf(m).disk.n }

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
