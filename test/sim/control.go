package sim

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metadata/metadatatest"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// fate is the outcome of one call to the metadata service.
type fate uint8

const (
	answered    fate = iota
	unavailable      // refused at once; nothing happened
	lost             // never applied; the caller learns nothing
	unanswered       // applied; the caller learns nothing
	late             // applied after the caller has given up
	fates
)

func (f fate) String() string {
	return [...]string{"answered", "unavailable", "lost", "unanswered", "late"}[f]
}

// controlPlane is the metadata service: the real state machine on a model of the Raft log. It answers
// linearizably or not at all.
type controlPlane struct {
	*world
	state *metadata.State
	index uint64
	down  bool // quorum is lost

	trouble int               // percentage of calls with a fate other than answered
	fates   map[string][]fate // scripted fates of the next calls, by kind
	delay   time.Duration     // of late commands; 0: random
	watch   []func(block.VolumeID)
	seen    map[string]time.Duration // when each node was last heard

	leader      *leader
	lastOrder   time.Duration // when moves were last proposed
	rebuilds    bool          // the rebuild clocks run
	manualUntil time.Duration // the planner is suspended until then

	// scatter hides random disks from the placement, so that a volume has several replica sets.
	scatter bool
	narrow  bool // some new extent groups get two replicas of three
	// layout, if set, chooses the disks of a new extent group instead of the real placement.
	layout func(block.GroupIndex) []string
	// judge checks each state transition.
	judge func(before, after *metadata.View) error
	// proposed, if set, is called when a command is submitted.
	proposed func(kind string)
	// ordering is called for each PlanMoves when it is proposed.
	ordering func(*metadata.View, *metapb.PlanMoves)
	// fenced is called for each fenced command that succeeds.
	fenced func(*metapb.FencedCommand)
}

// downAfter is how long a node may be silent before the leader considers it down.
const downAfter = 10 * time.Second

func (c *controlPlane) isUp(node string) bool { return c.now-c.seen[node] < downAfter }

func newControlPlane(w *world) *controlPlane {
	c := &controlPlane{world: w, state: metadata.New(), fates: map[string][]fate{}, seen: map[string]time.Duration{}}
	c.elect()
	c.keepPlanning()
	return c
}

// next sets the fates of the next calls of a kind.
func (c *controlPlane) next(kind string, f ...fate) { c.fates[kind] = append(c.fates[kind], f...) }

func (c *controlPlane) fate(kind string) fate {
	if f := c.fates[kind]; len(f) > 0 {
		c.fates[kind] = f[1:]
		return f[0]
	}
	switch {
	case c.down:
		return []fate{unavailable, lost}[c.rand.IntN(2)]
	case c.chance(c.trouble):
		return 1 + fate(c.rand.IntN(int(fates)-1))
	}
	return answered
}

var (
	errNoLeader = fmt.Errorf("%w: no leader", block.ErrUnavailable)
	errNoAnswer = fmt.Errorf("%w: no answer", block.ErrUnknown)
)

// submit proposes a command; done comes exactly once.
func (c *controlPlane) submit(kind string, cmd *metapb.Command, done func(metadata.Result, error)) {
	f := c.fate(kind)
	c.tracef("cell: %s is %s", kind, f)
	if c.proposed != nil {
		c.proposed(kind)
	}
	there, back := c.between(time.Millisecond, 6*time.Millisecond), c.between(time.Millisecond, 6*time.Millisecond)
	silence := c.between(50*time.Millisecond, 12*time.Second)
	nothing := func() { done(metadata.Result{}, errNoAnswer) }
	switch f {
	case unavailable:
		c.after(there, func() { done(metadata.Result{}, errNoLeader) })
	case lost:
		c.after(silence, nothing)
	case unanswered:
		c.after(there, func() { c.apply(kind, cmd) })
		c.after(there+silence, nothing)
	case late:
		later := c.delay
		if later == 0 {
			later = c.between(0, 5*time.Second)
		}
		c.after(silence, nothing)
		c.after(silence+later, func() { c.apply(kind, cmd) })
	default:
		c.after(there, func() {
			r := c.apply(kind, cmd)
			c.after(back, func() { done(r, nil) })
		})
	}
}

// apply applies one log entry and checks the invariants.
func (c *controlPlane) apply(kind string, cmd *metapb.Command) metadata.Result {
	c.index++
	before := c.state.View()
	cmd = proto.CloneOf(cmd)
	if l := cmd.GetFenced().GetMarkOut(); l != nil {
		if err := c.checkMarkOut(before, volumeID(cmd.GetFenced().Fence.VolumeId), l); err != nil {
			c.tracef("leader: %v", err)
			return metadata.Result{Err: err}
		}
	}
	cmd.Level, cmd.Time = before.Level(), int64(c.now)
	r := c.state.Apply(c.index, cmd)
	after := c.state.View()
	if err := errors.Join(metadata.Check(after), metadatatest.CheckTransition(before, after), c.judge(before, after)); err != nil {
		c.failf("broken by %s: %v", kind, err)
	}
	c.tracef("cell: %d %s -> %s", c.index, kind, outcome(r.Err))
	c.look(before, after)
	if r.Err == nil {
		c.fenced(cmd.GetFenced())
		c.leader.noteProgress(cmd.GetFenced())
		c.countCommand(before, cmd)
	}
	for _, e := range r.Events {
		if id, err := block.ParseUUID(e.VolumeId); err == nil {
			c.tell(block.VolumeID{UUID: id})
		} else if e.DiskId != "" { // the disk may be draining, or back with leftover data
			for id := range after.Unsettled() {
				c.tell(id)
			}
		}
	}
	return r
}

// tell notifies every server that a volume changed.
func (c *controlPlane) tell(id block.VolumeID) {
	for _, f := range c.watch {
		f(id)
	}
}

// errorKinds are the errors that the trace tells apart.
var errorKinds = []error{
	block.ErrStale, block.ErrCacheLost, block.ErrNoSpace, block.ErrUnknown, block.ErrUnavailable, block.ErrNotFound, block.ErrIO,
	block.ErrShutdown, block.ErrPermission, block.ErrInUse, block.ErrPrecondition, block.ErrExists, block.ErrInvalid, block.ErrCorrupt,
	block.ErrReadOnly,
}

// outcome returns an error's kind for the trace. The full text may differ between runs of one seed.
func outcome(err error) string {
	if err == nil {
		return "ok"
	}
	for _, e := range errorKinds {
		if errors.Is(err, e) {
			return e.Error()
		}
	}
	return "error"
}

// read is a linearizable read of a volume's map.
func (c *controlPlane) read(kind string, id block.VolumeID, done func(core.Map, error)) {
	f := c.fate(kind)
	if f != answered {
		c.tracef("cell: %s is %s", kind, f)
		c.after(c.between(time.Millisecond, time.Second), func() { done(core.Map{}, errNoLeader) })
		return
	}
	c.after(c.between(time.Millisecond, 5*time.Millisecond), func() {
		m, err := mapOf(c.state.View(), id)
		c.after(c.replyDelay(), func() { done(m, err) })
	})
}

// replyDelay is the time that a response travels. A delayed one is stale: the caller may have newer
// information by then.
func (c *controlPlane) replyDelay() time.Duration {
	if c.chance(c.trouble) {
		return c.between(0, 3*time.Second)
	}
	return c.between(time.Millisecond, 5*time.Millisecond)
}
