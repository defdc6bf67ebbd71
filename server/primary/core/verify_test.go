package core

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// verifyCase is a drop of the last of three replicas from two extent groups. The checks of group 0 have ended.
type verifyCase struct {
	*Core
	kept, leaving *Replica
	first         *verification
}

func newVerifyCase(t *testing.T) verifyCase {
	disks := []block.DiskID{numbered(1), numbered(2), numbered(3)}
	c := verifyCase{Core: byHand(t, Move{}, []ExtentGroup{{Disks: disks}, {Index: 1, Disks: disks}}, 1, 2, 3).c}
	for _, rep := range c.replicas {
		rep.state, rep.reconciled = replicaLive, 1
	}
	c.reconciliation.due, c.migration.plan = false, Move{From: disks[2], ExtentGroups: []block.GroupIndex{0, 1}}
	c.drops.startDrop(c.Core)
	c.kept, c.leaving, c.first = c.replicaOn(disks[1]), c.replicaOn(disks[2]), c.drops.current
	c.endChecks()
	return c
}

func (c verifyCase) endChecks() {
	v := c.drops.current
	v.survey.waits, v.survey.data = 0, allData()
	v.offset, v.running = v.survey.end, 0
}

// surveysEnd answers the survey of a drop that has started.
func (c verifyCase) surveysEnd() {
	if c.migration.phase == migrationVerifying {
		s := c.drops.current.survey
		s.waits, s.data = 0, allData()
		c.drops.advanceVerification(c.Core)
	}
}

// finds reports the result of a check of the current extent group, and then that of a clean one.
func (c verifyCase) finds(r CheckResult, sources ...*Replica) {
	v := c.drops.current
	a := Check{Sources: sources, Op: &Op{repair: dropRepair(0, 1, c.leaving, v)}}
	v.add(a, &r)
	v.add(a, &CheckResult{})
}

func (c verifyCase) nextRun() { c.drops.advanceVerification(c.Core); c.endChecks() }

func (c verifyCase) outcome() string {
	switch m := c.migration; {
	case m.phase == migrationVerifying:
		return fmt.Sprint("verifies ", c.drops.groups)
	case m.phase == migrationDropping:
		return fmt.Sprint("drops ", c.drops.groups)
	case m.attempts > 0:
		return "fails: " + m.lastFailure
	case m.notBefore > 0:
		return "retries"
	}
	return "ends"
}

type holdLater struct{ Hold }

func (holdLater) HoldsExtentGroup(group block.GroupIndex, _ time.Duration) bool { return group > 0 }

func TestVerificationRules(t *testing.T) {
	const passes, isHeld, waits = "verifies [0 1]", "verifies [1]", "verifies [0]"
	one := []block.Range{{Length: 4096}}
	conflict := func(c verifyCase) { c.finds(CheckResult{Conflicts: one}) }
	pace := func(c verifyCase) { c.newHold = func(block.DiskID) Hold { return holdLater{} } }
	for name, row := range map[string]struct {
		change func(verifyCase)
		want   string
	}{
		"no damage":                      {func(c verifyCase) { c.finds(CheckResult{}, c.leaving) }, passes},
		"the leaving one is not needed":  {func(c verifyCase) { c.finds(CheckResult{}, c.kept) }, passes},
		"a block is bad everywhere":      {func(c verifyCase) { c.finds(CheckResult{Lost: one}, c.leaving) }, passes},
		"it is lost, and a read fails":   {func(c verifyCase) { c.finds(CheckResult{Lost: one, Unreadable: true}, c.leaving) }, isHeld},
		"the leaving one may have it":    {func(c verifyCase) { c.finds(CheckResult{Lost: one}, c.kept) }, isHeld},
		"a conflict":                     {conflict, isHeld},
		"no room for a repair":           {func(c verifyCase) { c.first.full = c.kept }, isHeld},
		"a check still runs":             {func(c verifyCase) { c.first.running = 1 }, waits},
		"a block is unchecked":           {func(c verifyCase) { c.first.offset -= 4096 }, waits},
		"only holes are unchecked":       {func(c verifyCase) { c.first.offset, c.first.survey.data = 0, Regions{} }, passes},
		"the survey still runs":          {func(c verifyCase) { c.first.survey.waits = 1 }, waits},
		"a note is being left":           {func(c verifyCase) { c.first.survey.relation, c.first.survey.note = &Relation{}, &survey{waits: 1} }, waits},
		"it is cancelled":                {func(c verifyCase) { c.migration.cancelled = true }, "ends"},
		"the primary hands over":         {func(c verifyCase) { c.handover = handoverNone + 1 }, "ends"},
		"a reconciliation is due":        {func(c verifyCase) { c.reconciliation.due = true }, "ends"},
		"a kept one is dead":             {func(c verifyCase) { c.kept.state = replicaUnreachable }, "ends"},
		"the next run has no other":      {func(c verifyCase) { c.groups.put(1, c.groups.setOf([]*Replica{c.leaving})) }, "drops [0]"},
		"the batch is due":               {func(c verifyCase) { c.clock.tick += dropEvery }, "drops [0]"},
		"an empty batch is due":          {func(c verifyCase) { conflict(c); c.clock.tick += dropEvery }, isHeld},
		"the batch is full":              {func(c verifyCase) { c.drops.groups = make([]block.GroupIndex, MaxGroupsPerAllocation) }, "drops"},
		"the next run must wait":         {pace, "drops [0]"},
		"it must wait in an empty batch": {func(c verifyCase) { conflict(c); pace(c) }, isHeld},
		"both runs pass":                 {verifyCase.nextRun, "drops [0 1]"},
		"the first run is held":          {func(c verifyCase) { conflict(c); c.nextRun() }, "drops [1]"},
		"the second run is held":         {func(c verifyCase) { c.nextRun(); conflict(c) }, "drops [0]"},
		"both runs are held":             {func(c verifyCase) { conflict(c); c.nextRun(); conflict(c) }, "fails: the replicas differ"},
		"they are tried again":           {func(c verifyCase) { conflict(c); c.nextRun(); conflict(c); c.nextRun(); c.drops.startDrop(c.Core) }, waits},
	} {
		c := newVerifyCase(t)
		row.change(c)
		if c.drops.advanceVerification(c.Core); !strings.HasPrefix(c.outcome(), row.want) {
			t.Errorf("%s: the drop %s, want: %s", name, c.outcome(), row.want)
		}
	}
}

// The replicas of a snapshot can vouch for their blocks with notes, which a kept replica stores.
func TestVerificationChecksAllOfTheNextRun(t *testing.T) {
	c := newVerifyCase(t)
	c.out, c.info.Snapshot = Output{}, true
	c.drops.advanceVerification(c.Core)
	asked, r := c.out.Actions[0].(Survey), c.drops.current.survey.relation
	if len(asked.Of) != 3 || asked.Dirty || r.Purpose != ForDrop || r.Target != c.replicaOn(numbered(1)) {
		t.Errorf("the survey is %+v, with the relation %+v", asked, r)
	}
	c.out = Output{}
	c.surveysEnd()
	checked := c.geometry.GroupSize()
	for _, a := range c.out.Actions {
		if a, ok := a.(AskTurn); ok && a.repair.off == checked {
			checked += a.repair.length
		}
	}
	if checked != 2*c.geometry.GroupSize() {
		t.Errorf("the checks end at %d", checked)
	}
}

func TestVerificationStart(t *testing.T) {
	for name, row := range map[string]struct {
		change func(verifyCase)
		want   string
		steps  int
	}{
		"all is well":             {func(verifyCase) {}, "verifies [0]", 4},
		"a kept one is dead":      {func(c verifyCase) { c.kept.state = replicaUnreachable }, "retries", 0},
		"write-through is wanted": {func(c verifyCase) { c.info.WantsWriteThrough = true }, "ends", 0},
		"both at once":            {func(c verifyCase) { c.info.WantsWriteThrough, c.kept.state = true, replicaUnreachable }, "ends", 0},
		"the replicas may differ": {func(c verifyCase) { c.diverged = true; c.drops.startDrop(c.Core) }, "ends", 0},
		"they were reconciled":    {func(c verifyCase) { c.diverged = true; c.drops.startDrop(c.Core); c.reconciliation = reconciliation{} }, "verifies [0]", 4},
	} {
		c := newVerifyCase(t)
		c.endMigration()
		c.out = Output{}
		row.change(c)
		c.drops.startDrop(c.Core)
		c.surveysEnd()
		steps := countFunc(c.out.Actions, func(a Action) bool { _, ok := a.(AskTurn); return ok })
		if c.outcome() != row.want || steps != row.steps {
			t.Errorf("%s: the drop %s with %d steps, want: %s with %d", name, c.outcome(), steps, row.want, row.steps)
		}
	}
}

func TestVerificationThatCannotStartEndsAtOnce(t *testing.T) {
	for want, change := range map[string]func(verifyCase){
		"ends":    func(c verifyCase) { c.migration.cancelled = true },
		"retries": func(c verifyCase) { c.kept.state = replicaUnreachable },
	} {
		c := newVerifyCase(t)
		c.endMigration()
		change(c)
		if c.drops.startDrop(c.Core); c.outcome() != want {
			t.Errorf("the drop %s, want: %s", c.outcome(), want)
		}
	}
}

func TestVerificationWithoutChecksums(t *testing.T) {
	for name, row := range map[string]struct {
		kind        repairKind
		guest, want bool
		out         []int
	}{
		"a drop of a replica that is out": {kindDrop, true, true, []int{2}},
		"a migration":                     {kindResync, true, true, nil},
		"one from a replica that is out":  {kindResync, true, false, []int{2}},
		"one from the only source":        {kindResync, true, false, []int{0, 1}},
		"a resync":                        {kindResync, false, false, nil},
	} {
		c, target := newVerifyCase(t), new(Replica)
		set := c.groups.committed(0)
		for i, rep := range set.replicas {
			rep.record.In = !slices.Contains(row.out, i)
		}
		if row.guest {
			target.host = c.kept
		}
		if got := (&repair{kind: row.kind, leaving: c.leavingFor(target)}).compares(set); got != row.want {
			t.Errorf("%s: it compares the replicas: %t", name, got)
		}
	}
}

// A step finds a source damaged. Its migration must keep the leaving replica until the repair ends.
func TestVerificationOfDamagedSources(t *testing.T) {
	for name, row := range map[string]struct {
		change func(step *repair)
		waits  bool
	}{
		"a migration":            {func(*repair) {}, true},
		"an abandoned migration": {func(m *repair) { m.resyncing.life++ }, false},
		"a resync":               {func(m *repair) { m.leaving = nil }, false},
		"a drop":                 {func(m *repair) { *m = *dropRepair(m.off, m.length, m.leaving, new(verification)) }, false},
	} {
		c, job := newVerifyCase(t), new(resync)
		step := resyncRepair(c.geometry.GroupSize(), 4096, &Replica{host: c.kept, resync: job}, c.leaving)
		row.change(step)
		c.checkEnded(Check{Op: &Op{repair: step}, Offset: step.off, Length: step.length}, &CheckResult{SourceDamaged: true})
		op := c.lists[opReady].tail
		if op == nil || op.repair.kind != kindSources || op.window != step.whole() {
			t.Fatalf("%s: the sources are not repaired", name)
		}
		if (job.running == 1) != row.waits || (op.repair.leaving == c.leaving) != row.waits {
			t.Errorf("%s: it waits for %d repairs; the repair is %+v", name, job.running, op.repair)
		}
		if c.repaired(op); job.running != 0 {
			t.Errorf("%s: afterwards, it waits for %d repairs", name, job.running)
		}
	}
}
