package sim

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// volume drives one core as the production I/O driver does. It runs the core's operations and
// actions at times that the scheduler chooses.
type volume struct {
	*server
	id        block.VolumeID
	core      *primary.Core // nil: the grant is under way
	copies    []*primary.Copy
	was       map[*primary.Copy]string // the replicas' last observed states
	sealing   map[*primary.Copy]*member
	waiting   []func(*volume, error)
	stuck     bool // its migrations never get a slot
	early     bool // changed before it was open
	out       primary.Output
	failed    []*primary.IO // finished in line
	busy      bool          // pump runs
	leaves    bool          // it is handed over
	successor string        // the node that it is handed to; empty: any
	alarmAt   time.Duration // when the core is next woken for held requests
}

// opened is the end of the grant.
func (v *volume) opened(m, before primary.Map, err error) {
	waiting := v.waiting
	v.waiting = nil
	if err != nil {
		v.volumes = slices.DeleteFunc(v.volumes, func(o *volume) bool { return o == v })
		if v.early { // the change must still be handled
			v.server.changed(v.id)
		}
	} else {
		v.core = primary.NewCore(v.geometry, m, v.now, before)
		v.sealing = map[*primary.Copy]*member{}
		v.core.TakeTurns()
		v.core.SkipHoles()
		order := copyorder.New(v.cell.state.View) // it does not run, so only ticks end a wait
		v.core.FollowRelatives(func(to block.DiskID) primary.Hold { return order.Hold(v.id, to, nil) })
		v.core.CheckInvariants(func(err error) { v.failf("%v", err) })
		v.tracef("volume: opened in generation %d, cache epoch %d", m.Generation, m.Volume.CacheEpoch)
		v.event(func(c *primary.Core) {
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
	v.event((*primary.Core).Changed)
}

func (v *volume) connect(c *conn, id block.AttachmentID) {
	if !c.served { // it closed while its volume was opened
		return
	}
	c.volume = v
	c.core = c.identity(id)
	v.event(func(core *primary.Core) {
		core.Now(v.now)
		core.Connect(&c.core)
	})
}

// tick gives the core the time, and reports links that ended while idle.
func (v *volume) tick() {
	v.event(func(c *primary.Core) {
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

// current returns the member that a replica's calls use, or nil.
func (v *volume) current(cp *primary.Copy) *member {
	if m := v.sealing[cp]; m != nil || cp.Member == nil {
		return m
	}
	return memberOf(cp.Member)
}

// event feeds an event to the core and carries out the resulting work.
func (v *volume) event(f func(*primary.Core)) {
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
func (v *volume) do(a primary.Action) {
	ctx, g := context.Background(), v.core.Generation()
	switch a := a.(type) {
	case primary.SealCopy:
		v.seal(a)
	case primary.AskPromise:
		m := a.Copy.Member
		v.ask(m, func() error { return m.Promise(ctx, g) }, func(err error) { v.event(func(c *primary.Core) { c.Promised(a.Copy, err) }) })
	case primary.SyncCopy:
		v.count("sync: separate")
		memberOf(a.Copy.Member).there(v.delay(syncs), v.prepareSync(a.Copy))
	case primary.BirthRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
			err := m.Birth(ctx, g, a.Runs)
			v.tracef("disk %d: birth of %v: %s", diskOf(m), a.Runs, outcome(err))
			return err
		}, func(err error) { v.event(func(c *primary.Core) { c.Born(a.Copy, err) }) })
	case primary.GrowCopy:
		v.call(grows, a.Copy.Member, func() error { return a.Copy.Member.Grow(ctx, g, a.Size) },
			func(err error) { v.event(func(c *primary.Core) { c.Grown(a.Copy, err) }) })
	case primary.ClearMarks:
		v.clearMarks(a)
	case primary.RestoreRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
			memberOf(m).disk.posted.finish()
			err := m.Restore(ctx, g, a.Runs)
			v.noteErased(m, err, a.Runs...)
			v.tracef("disk %d: restore %v: %s", diskOf(m), a.Runs, outcome(err))
			return err
		}, func(err error) { v.event(func(c *primary.Core) { c.Restored(a.Copy, err) }) })
	case primary.ArriveRun:
		m := a.Copy.Member
		v.call(births, m, func() error {
			memberOf(m).disk.posted.finish()
			err := m.Arrive(ctx, g, []block.RunIndex{a.Run})
			v.noteErased(m, err, a.Run)
			v.tracef("disk %d: run %d arrives: %s", diskOf(m), a.Run, outcome(err))
			return err
		}, func(err error) { v.event(func(c *primary.Core) { c.Arrived(a.Copy, err) }) })
	case primary.SettleRuns:
		m := a.Copy.Member
		v.call(births, m, func() error {
			memberOf(m).disk.posted.finish()
			err := m.Settle(ctx, g, a.Here, a.Gone)
			v.noteErased(m, err, a.Gone...)
			v.tracef("disk %d: runs %v are here, %v are gone: %s", diskOf(m), a.Here, a.Gone, outcome(err))
			return err
		}, func(err error) { v.event(func(c *primary.Core) { c.Settled(a, err) }) })
	default:
		v.copyData(a)
	}
}

// copyData carries out an action of a clone, a repair or a layout record.
func (v *volume) copyData(a primary.Action) {
	switch a := a.(type) {
	case primary.StoreLayout:
		v.storeLayout(a)
	case primary.StoreStamp:
		v.storeStamp(a)
	case primary.Check:
		v.check(a)
	case primary.Survey:
		v.survey(a)
	case primary.ListStale:
		v.listStale(a)
	case primary.CutCopy:
		v.cutCopy(a)
	case primary.FinishCopy:
		v.finishCopy(a)
	case primary.ReadMarks:
		v.readMarks(a, a.Of, nil)
	case primary.Equalise:
		v.equalise(a)
	default:
		v.askCell(a)
	}
}

// askCell carries out an action addressed to the metadata service.
func (v *volume) askCell(a primary.Action) {
	switch a := a.(type) {
	case primary.Place:
		life := v.life
		v.cell.place(v.node, v.id, a.Runs, func(runs []primary.Run, err error) {
			v.post(life, func() { v.event(func(c *primary.Core) { c.Placed(runs, err) }) })
		})
	case primary.Replace:
		if v.stuck {
			break
		}
		life := v.life
		v.cell.replace(v.id, a.Run, func(run primary.Run, err error) {
			v.post(life, func() { v.event(func(c *primary.Core) { c.Replaced(run, err) }) })
		})
	case primary.ReportFull:
		life := v.life
		v.cell.reportFull(v.id, a, func(r primary.Remedy, err error) {
			v.post(life, func() { v.event(func(c *primary.Core) { c.FullReported(a, r, err) }) })
		})
	case primary.MeetGroup:
		v.meetGroup(a)
	case primary.ReportScrub:
		v.reportScrub(a)
	case primary.ReportStamps:
		v.reportStamps(a)
	case primary.AskTurn:
		v.takeTurn(a)
	case primary.MoveOver: // nothing limits moves here
	case primary.Send:
		v.send(a)
	case primary.ReadMap:
		life := v.life
		v.consult("map", v.id, func(m primary.Map, err error) {
			v.post(life, func() { v.event(func(c *primary.Core) { c.MapRead(m, err) }) })
		})
	default:
		v.tell(a)
	}
}

// tell carries out an action that has no reply.
func (v *volume) tell(a primary.Action) {
	switch a := a.(type) {
	case primary.EndPromise:
		v.ask(a.Member, func() error {
			a.Member.EndPromise(v.core.Generation())
			return nil
		}, func(error) {})
	case primary.EndCut:
		v.ask(a.Member, func() error {
			a.Member.EndCut(v.core.Generation(), a.Volume)
			return nil
		}, func(error) {})
	case primary.AbortSeal:
		v.abortSeal(a)
	case primary.HangUp:
		v.later(0, far{memberOf(a.Member)}.Close)
	case primary.CloseConn:
		c := a.Conn.Tag.(*conn)
		v.tracef("conn %d: closed by the server: %s", c.n, outcome(a.Reason))
		v.later(0, c.serverClose)
	case primary.Answer:
		a.Conn.Tag.(*conn).answer(a.Err)
	case primary.Report:
		v.tracef("report: %s", a.Event.Type)
		v.reports = append(v.reports, a.Event)
		v.count("event: %s", a.Event.Type)
		v.net.judgeEvent(a.Event)
	case primary.Retire:
		v.tracef("volume: retired: %s", outcome(a.Reason))
		v.volumes = slices.DeleteFunc(v.volumes, func(o *volume) bool { return o == v })
		v.hangUp()
		v.server.changed(v.id) // pending work may be left for the next primary
	default:
		v.failf("sim: no such action: %T", a)
	}
}

// diskOf is the number of a member's disk, for the trace.
func diskOf(m primary.Member) int { return memberOf(m).disk.n }

func (v *volume) send(a primary.Send) {
	life := v.life
	kind, cmd := fenced(a.Fence, a.Command)
	v.propose(kind, cmd, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		v.post(life, func() {
			v.event(func(c *primary.Core) { c.Proposed(a.Fence.Version+1, err) })
		})
	})
}

// errGone is the error that a client gets when its server is down.
var errGone = errors.New("connection reset")
