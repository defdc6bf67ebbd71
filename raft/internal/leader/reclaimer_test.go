package leader

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	retention = 24 * time.Hour
	percent   = 1 << 30 // of the disk of a reclaimCase
)

// reclaimCase watches the first disk of n6, which has replicas of v4, v5 and v6. Rows edit the state
// in place.
type reclaimCase struct {
	*idleLeader
	reclaimer *Reclaimer
	disk      string
	plan      *Plan
	commands  []string
	err       error // of proposals
}

func newReclaimCase(t *testing.T) *reclaimCase {
	c := &reclaimCase{idleLeader: newLeaderOf(t, 10)}
	c.disk = c.Reports[6].Disks[0].Id
	c.reclaimer = &Reclaimer{Env: c.Env, LastPlan: func() *Plan { return c.plan }}
	c.reclaimer.Propose = func(ctx context.Context, command *metapb.Command) (metadata.Result, error) {
		if c.err != nil {
			return metadata.Result{}, c.err
		}
		c.commands = append(c.commands, c.describe(command.GetUndo()))
		return c.commit(ctx, command)
	}
	c.fill(50)
	return c
}

func (c *reclaimCase) describe(u *metapb.UndoCommand) string {
	vol := c.Fleet.View().Volume(query.ID(u.GetPurge().GetVolumeId() + u.GetReclaim().GetVolumeId()))
	switch name := vol.GetDeletion().GetName(); {
	case vol.GetSnapshot():
		return "delete " + vol.GetName()
	case u.GetReclaim() != nil:
		return "drop " + name
	case u.GetPurge().GetWithSnapshots():
		return "purge " + name
	default:
		return "expire " + name
	}
}

func (c *reclaimCase) fill(percents float64) { c.fillDisk(6, 0, percents) }

func (c *reclaimCase) fillDisk(node, disk int, percents float64) {
	r := c.Reports[node]
	r.Disks = slices.Clone(r.Disks)
	d := proto.CloneOf(r.Disks[disk])
	d.Capacity, d.Available, r.Disks[disk] = 100*percent, int64((100-percents)*percent), d
	c.Commit(&metapb.Command{Kind: &metapb.Command_PutDisks{PutDisks: &metapb.PutDisks{Node: r.Node, Disks: r.Disks}}})
	c.beat()
}

// report gives the image of a volume on the disk its used, charged and exclusive percents.
func (c *reclaimCase) report(i int, used, charged, exclusive float64) {
	c.reportDetail(i, used, &metapb.ImageUsage{Charged: int64(charged * percent), Exclusive: int64(exclusive * percent), Logged: c.volume(i).GetSnapshot()})
}

func (c *reclaimCase) reportDetail(i int, used float64, detail *metapb.ImageUsage) {
	content, id := c.Reports[6].Contents[0], statetest.VolumeID(i).String()
	content.Used = map[string]int64{id: int64(used * percent)}
	content.Details[id] = detail
	c.beat()
}

// surplus deletes a volume of some size, which has lived for as many weeks as its number.
func (c *reclaimCase) surplus(i int, size float64) {
	c.volume(i).CreatedAt = c.now.AddDate(0, 0, -7*i).UnixNano()
	del := &metapb.DeleteVolume{Id: c.volume(i).Id, PurgeAt: c.now.Add(retention).UnixNano()}
	c.Commit(&metapb.Command{Time: c.now.UnixNano(), Kind: &metapb.Command_DeleteVolume{DeleteVolume: del}})
	c.report(i, size, size, size)
}

// last is like surplus, with the other replicas out of sync.
func (c *reclaimCase) last(i int, size float64) {
	c.surplus(i, size)
	c.others(i, func(m *metapb.Replica) { m.State = metapb.Replica_OUT })
}

func (c *reclaimCase) others(i int, change func(*metapb.Replica)) {
	for _, m := range c.Fleet.View().ReplicaRecords(statetest.VolumeID(i)) {
		if m.DiskId != c.disk {
			change(m)
		}
	}
}

// stranded is like surplus for v6, whose only other in-sync replica is on a node that is down.
func (c *reclaimCase) stranded(size float64) {
	c.surplus(6, size)
	c.others(6, func(m *metapb.Replica) { m.RolledBack = m.DiskId != c.Reports[7].Disks[0].Id })
	c.stop("n7")
}

func (c *reclaimCase) stop(node string) {
	c.silent = node
	c.elapse(time.Hour)
}

// clone makes v21 a clone of v4, and deletes it at some age with surplus or last.
func (c *reclaimCase) clone(remove func(int, float64), age time.Duration) {
	c.AddClone(4, 21, false)
	remove(21, 3)
	c.volume(4).CreatedAt, c.volume(21).CreatedAt = 0, c.now.Add(-age).UnixNano()
}

// snapshot makes v20 a snapshot of v4, with some changes.
func (c *reclaimCase) snapshot(changes float64, ofBackup bool) {
	c.AddClone(4, 20, true)
	c.volume(20).Released = ofBackup
	c.report(20, 10, changes, changes)
}

// laterBackup makes v22 a backup's snapshot of v4. It has 5% that v20 also needs.
func (c *reclaimCase) laterBackup() {
	c.AddClone(4, 22, true)
	c.volume(22).Released, c.volume(22).Source.TakenAt = true, c.volume(20).Source.TakenAt+1
	c.report(22, 10, 5, 0)
}

func (c *reclaimCase) stored() *metapb.Disk { return query.Disk(c.Fleet.View(), c.disk) }

func (c *reclaimCase) stuck(volumes ...int) {
	c.plan = &Plan{stuckOn: map[string][]block.VolumeID{}}
	for _, i := range volumes {
		c.plan.stuckOn[c.disk] = append(c.plan.stuckOn[c.disk], statetest.VolumeID(i))
	}
}

func (c *reclaimCase) shortOf(used int64) {
	c.plan = &Plan{Result: planner.Result{Shortages: map[string]int64{c.disk: used * percent}}}
}

func (c *reclaimCase) need(percents int64) space.Need {
	return space.Need{Disks: map[string]int64{c.disk: percents * percent}}
}

// expectIn runs rounds for some time, and compares their commands.
func (c *reclaimCase) expectIn(d time.Duration, want string) {
	c.t.Helper()
	for range d / reclaimEvery {
		c.elapse(reclaimEvery)
		if err := c.reclaimer.Round(c.t.Context(), c.term); !errors.Is(err, c.err) {
			c.t.Fatalf("the round returned %v", err)
		}
	}
	if got := strings.Join(c.commands, ", "); got != want {
		c.t.Fatalf("the commands are %q, want %q", got, want)
	}
	c.commands = nil
}

type reclaimRows map[string]struct {
	fill   float64
	change func(*reclaimCase)
	want   string
}

func (rows reclaimRows) run(t *testing.T, check func(c *reclaimCase, want string)) {
	for name, row := range rows {
		t.Run(name, func(t *testing.T) {
			c := newReclaimCase(t)
			c.fill(row.fill)
			row.change(c)
			check(c, row.want)
		})
	}
}

func inRounds(c *reclaimCase, want string) { c.expectIn(ReportsSettle+reclaimEvery, want) }

func TestReclaimByTime(t *testing.T) {
	after := func(c *reclaimCase, d time.Duration) { c.surplus(6, 1); c.elapse(d - reclaimEvery) }
	reclaimRows{
		"just before the time": {50, func(c *reclaimCase) { after(c, retention-1) }, ""},
		"at the time":          {50, func(c *reclaimCase) { after(c, retention) }, "expire v6"},
		"two at once":          {50, func(c *reclaimCase) { c.surplus(5, 1); after(c, retention) }, "expire v5, expire v6"},
		"a temporary clone":    {50, func(c *reclaimCase) { c.clone(c.last, 0); c.elapse(retention) }, "purge v21"},
		"its original is kept longer": {50, func(c *reclaimCase) {
			c.clone(c.last, 0)
			c.elapse(time.Hour)
			c.last(4, 1)
			c.elapse(retention - time.Hour)
		}, ""},
		"only another relative is": {50, func(c *reclaimCase) {
			c.AddClone(4, 22, false)
			c.clone(c.last, 0)
			c.elapse(time.Hour)
			c.last(22, 1)
			c.elapse(retention - time.Hour)
		}, "purge v21"},
		"after a recovery": {50, func(c *reclaimCase) { after(c, retention); c.volume(6).Deletion.PurgeAt = 0 }, ""},
		"without a quorum": {50, func(c *reclaimCase) { after(c, retention); c.err = block.ErrUnavailable }, ""},
	}.run(t, func(c *reclaimCase, want string) { c.expectIn(reclaimEvery, want) })
}

func TestReclaimAboveAMark(t *testing.T) {
	type C = *reclaimCase
	preallocating := func(c C) { // v4 lacks 2%
		c.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: c.volume(4).Id, Changes: &metapb.Policy{Preallocate: new(true)}}}})
		owned := float64(c.volume(4).Size)/percent - 2
		c.report(4, owned, owned, owned)
	}
	borrowing := func(c C) { // v21 shares 2% with the deleted v4, which has nothing else
		c.AddClone(4, 21, false)
		c.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: c.volume(21).Id, Changes: &metapb.Policy{Preallocate: new(true)}}}})
		c.last(4, 2)
		c.report(4, 2, 2, 0)
		size := float64(c.volume(21).Size) / percent
		c.volume(21).CreatedAt = c.now.UnixNano()
		c.report(21, size, size-2, size-2)
	}
	scanned := func(c C, part int64) { // of the 5% that a backup's snapshot seems to have alone
		c.snapshot(0, false)
		c.laterBackup()
		c.reportDetail(22, 10, &metapb.ImageUsage{Logged: true, Charged: 5 * percent, Exclusive: 5 * percent, Unshared: part * percent})
	}
	pins := func(c C, snapshot int) { // its log shares all blocks of a deleted clone
		c.clone(c.last, 0)
		c.report(21, 3, 3, 0)
		c.reportDetail(snapshot, 10, &metapb.ImageUsage{Logged: true, Pinned: 3 * percent})
	}
	loading := func(c C) {
		testkit.Check(c.t, c.Space.Reserve(c.Fleet.View(), c.volume(4), c.need(1), space.Requested))
	}
	reclaimRows{
		"at the high-water mark":              {90, func(c C) { c.surplus(6, 10) }, ""},
		"above it":                            {90.1, func(c C) { c.surplus(6, 10) }, "drop v6"},
		"a replica that would not help":       {92, func(c C) { c.surplus(6, 1) }, ""},
		"two that help together":              {92, func(c C) { c.surplus(6, 1); c.surplus(5, 1) }, "drop v5, drop v6"},
		"one makes the other unnecessary":     {92, func(c C) { c.surplus(6, 2); c.surplus(5, 1) }, "drop v6"},
		"a temporary clone goes first":        {92, func(c C) { c.surplus(5, 9); c.clone(c.last, 23*time.Hour) }, "purge v21"},
		"a clone that lived for a day":        {92, func(c C) { c.clone(c.last, 24*time.Hour) }, ""},
		"a clone of a deleted original":       {92, func(c C) { c.clone(c.last, 0); c.last(4, 1) }, ""},
		"valuable data at the limit":          {98, func(c C) { c.last(6, 50); c.snapshot(10, true) }, ""},
		"a backup's snapshot above it":        {99, func(c C) { c.last(6, 50); c.snapshot(2, true) }, "delete v20"},
		"a user's snapshot":                   {99, func(c C) { c.snapshot(9, false) }, ""},
		"a backup's snapshot in use":          {99, func(c C) { c.snapshot(9, true); c.volume(20).PendingClones = []string{"x"} }, ""},
		"the shortest-lived last copy":        {99, func(c C) { c.last(6, 30); c.last(5, 2) }, "purge v5"},
		"the largest of equally old ones":     {99, func(c C) { c.last(5, 2); c.last(6, 3); c.volume(6).CreatedAt = c.volume(5).CreatedAt }, "purge v6"},
		"a last copy that would not help":     {99, func(c C) { c.last(6, 0.5) }, ""},
		"a user's snapshot keeps the data":    {99, func(c C) { c.snapshot(0, false); c.surplus(4, 10); c.report(4, 10, 10, 0) }, ""},
		"a backup's snapshot goes along":      {92, func(c C) { c.snapshot(1, true); c.surplus(4, 1); c.report(4, 1, 1, 0) }, "drop v4"},
		"the other replica is down":           {92, func(c C) { c.stranded(10) }, ""},
		"a preallocation fits":                {88, func(c C) { c.last(6, 10); preallocating(c) }, ""},
		"a preallocation does not fit":        {89, func(c C) { c.last(6, 10); preallocating(c) }, "purge v6"},
		"it can only just finish":             {93, func(c C) { c.last(6, 4); preallocating(c) }, "purge v6"},
		"a clone need not copy its source":    {89, borrowing, "purge v4"},
		"a relative's snapshot keeps nothing": {92, func(c C) { c.snapshot(0, false); c.clone(c.last, 0); c.report(21, 3, 3, 0) }, "purge v21"},
		"its log keeps the blocks":            {92, func(c C) { c.snapshot(0, false); pins(c, 20) }, ""},
		"a later log keeps them for it":       {92, func(c C) { c.snapshot(0, false); c.laterBackup(); pins(c, 22) }, ""},
		"that log is reclaimable too":         {92, func(c C) { c.snapshot(0, true); pins(c, 20) }, "purge v21"},
		"blocks that are not scanned yet":     {99, func(c C) { scanned(c, 0) }, ""},
		"blocks that only a backup has":       {99, func(c C) { scanned(c, 5) }, "delete v22"},
		"two backups keep the same blocks":    {99, func(c C) { c.snapshot(0, true); c.laterBackup() }, "delete v20, delete v22"},
		"a user's snapshot keeps them too":    {99, func(c C) { c.snapshot(0, false); c.laterBackup() }, ""},
		"a log keeps other blocks": {92, func(c C) {
			c.snapshot(0, false)
			pins(c, 20)
			c.reportDetail(21, 3, &metapb.ImageUsage{Charged: 3 * percent, Unshared: 3 * percent})
		}, "purge v21"},
		"it has exclusive blocks beside them": {92, func(c C) { c.snapshot(0, false); pins(c, 20); c.report(21, 3, 3, 3) }, "purge v21"},
		"snapshots keep only older data": {92, func(c C) {
			c.snapshot(0, false)
			c.laterBackup()
			c.volume(22).Released = false
			c.surplus(4, 10)
			c.report(4, 10, 10, 0)
		}, "drop v4"},
		"a schedule's snapshot for its backups": {99, func(c C) {
			c.snapshot(2, false)
			c.volume(20).Schedules = &metapb.Schedules{MadeBy: metapb.ScheduleKind_SCHEDULE_BACKUP}
			c.volume(4).Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Last: &metapb.ScheduledJob{SnapshotId: c.volume(20).Id}}}
		}, "delete v20"},
		"a snapshot without a log": {99, func(c C) {
			scanned(c, 0)
			c.reportDetail(22, 10, &metapb.ImageUsage{Charged: 5 * percent, Exclusive: 5 * percent})
		}, "delete v22"},
		"the older snapshot is elsewhere":    {99, func(c C) { scanned(c, 0); c.report(20, 0, 0, 0) }, "delete v22"},
		"a lone backup shares its blocks":    {99, func(c C) { c.snapshot(0, true); c.report(20, 10, 5, 0) }, ""},
		"the older backup would add nothing": {99, func(c C) { c.snapshot(0, true); c.laterBackup(); c.report(22, 10, 5, 5) }, "delete v22"},
		"an older clone reads no log": {99, func(c C) {
			c.snapshot(5, true)
			c.AddClone(4, 21, false)
			c.volume(21).Source.TakenAt = c.volume(20).Source.TakenAt - 1
			c.report(21, 1, 1, 1)
		}, "delete v20"},
		"an earlier log keeps nothing for it": {92, func(c C) {
			c.snapshot(0, false)
			c.laterBackup()
			c.volume(22).Source.TakenAt -= 2
			pins(c, 22)
		}, "purge v21"},
		"the newest snapshot was created first": {92, func(c C) {
			c.snapshot(5, false)
			c.laterBackup()
			c.volume(20).Source.TakenAt, c.volume(22).Source.TakenAt, c.volume(22).Released = 2, 1, false
			c.report(22, 10, 0, 0)
			c.surplus(4, 10)
			c.report(4, 10, 10, 0)
		}, "drop v4"},
		"a live clone keeps the blocks": {99, func(c C) { c.AddClone(4, 21, false); c.last(4, 2); c.report(4, 2, 2, 0); c.report(21, 2, 0, 0) }, ""},
		"a second clone borrows them too": {89, func(c C) {
			c.AddClone(4, 20, false)
			borrowing(c)
			size := float64(c.volume(21).Size) / percent
			c.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: c.volume(20).Id, Changes: &metapb.Policy{Preallocate: new(true)}}}})
			c.volume(20).CreatedAt = c.volume(21).CreatedAt + 1
			c.report(20, size, size-2, size-2)
		}, ""},
		"two deleted volumes lend the same": {91, func(c C) {
			c.AddClone(4, 20, false)
			c.last(20, 2)
			c.report(20, 2, 0, 0)
			borrowing(c)
		}, "purge v20"},
		"a load has its margin":   {96, func(c C) { c.last(6, 10); loading(c) }, ""},
		"a load lacks its margin": {97, func(c C) { c.last(6, 10); loading(c) }, "purge v6"},
		"a load has gone away":    {97, func(c C) { c.last(6, 10); loading(c); c.elapse(ReservedFor) }, ""},
		"after a recovery":        {99, func(c C) { c.surplus(6, 10); c.volume(6).Deletion.PurgeAt = 0 }, ""},
		"without a quorum":        {99, func(c C) { c.surplus(6, 10); c.err = block.ErrUnavailable }, ""},
		"the node is down":        {99, func(c C) { c.surplus(6, 10); c.stop("n6") }, ""},
		"without a usage report":  {99, func(c C) { c.surplus(6, 10); c.term++ }, ""},
	}.run(t, inRounds)
}

func TestReclaimForThePlanner(t *testing.T) {
	type C = *reclaimCase
	gone := func(c C) {
		c.stored().Lost, c.Fleet.View().Node("n6").Departure = true, &metapb.Departure{Stage: metapb.Departure_GONE}
	}
	drained := func(c C, stuck ...int) { c.stored().Drained = true; c.stuck(stuck...) }
	reclaimRows{
		"the plan needs nothing":            {92, func(c C) { c.surplus(6, 10); c.stuck() }, "drop v6"},
		"a surplus replica's node restarts": {50, func(c C) { c.surplus(5, 1); drained(c, 5); c.stop("n6") }, ""},
		"its disk is lost":                  {50, func(c C) { c.surplus(5, 1); drained(c, 5); c.stop("n6"); c.stored().Lost = true }, "drop v5"},
		"its disk has failed": {50, func(c C) {
			c.surplus(5, 1)
			c.Reports[6].Disks[0].State = metapb.Disk_FAILED
			c.fill(50)
			drained(c, 5)
			c.stop("n6")
		}, "drop v5"},
		"data leaves another disk":         {50, func(c C) { c.last(6, 1); drained(c, 6); c.plan.Active = []planner.Work{{From: "other"}} }, "purge v6"},
		"a move needs room":                {80, func(c C) { c.last(6, 10); c.shortOf(70) }, "purge v6"},
		"it needs more than there is":      {80, func(c C) { c.last(6, 10); c.shortOf(69) }, ""},
		"the room is there by now":         {70, func(c C) { c.last(6, 10); c.shortOf(70) }, ""},
		"replicas that can move":           {50, func(c C) { c.surplus(5, 1); c.last(6, 1); c.snapshot(1, true); drained(c) }, ""},
		"a replica blocks a drain":         {50, func(c C) { c.surplus(5, 1); c.surplus(6, 1); drained(c, 5) }, "drop v5"},
		"a lost disk may return":           {50, func(c C) { c.surplus(5, 1); c.stored().Lost = true; c.stuck(5) }, ""},
		"its node is gone":                 {50, func(c C) { c.surplus(5, 1); c.last(6, 1); gone(c); c.stuck(5, 6) }, "drop v5"},
		"a last copy blocks a drain":       {50, func(c C) { c.last(5, 1); c.last(6, 1); drained(c, 6) }, "purge v6"},
		"a live volume blocks it too":      {50, func(c C) { c.last(6, 1); drained(c, 6, 4) }, ""},
		"the drained node restarts":        {50, func(c C) { c.last(6, 1); drained(c, 6); c.stop("n6") }, ""},
		"the drained node is lost":         {50, func(c C) { c.last(6, 1); drained(c, 6); c.stop("n6"); c.stored().Lost = true }, ""},
		"another replica may return":       {50, func(c C) { c.stranded(1); drained(c, 6) }, "drop v6"},
		"a backup's snapshot cannot leave": {50, func(c C) { c.snapshot(1, true); c.stored().Lost = true; c.stuck(20) }, "delete v20"},
		"a later one can":                  {50, func(c C) { c.snapshot(1, true); c.laterBackup(); drained(c, 20) }, "delete v20"},
		"it need not leave":                {50, func(c C) { c.snapshot(1, true); c.stuck(20) }, ""},
		"other data is still leaving":      {50, func(c C) { c.last(6, 1); drained(c, 6); c.plan.Active = []planner.Work{{From: c.disk}} }, ""},
		"other data is queued":             {50, func(c C) { c.last(6, 1); drained(c, 6); c.plan.Queued = []planner.Work{{From: c.disk}} }, ""},
		"a temporary clone has others":     {50, func(c C) { c.clone(c.surplus, 0); drained(c, 21) }, "drop v21"},
		"a temporary clone cannot move":    {50, func(c C) { c.clone(c.last, 0); drained(c, 21) }, "purge v21"},
		"its lost disk may return":         {50, func(c C) { c.clone(c.last, 0); c.stored().Lost = true }, ""},
	}.run(t, inRounds)
}

// The writer is v4.
func TestReclaimForARefusedWrite(t *testing.T) {
	type C = *reclaimCase
	write := func(disk func(C) string) func(C, string) {
		return func(c C, want string) {
			for _, commands := range []string{want, ""} { // the disk needs time to free them
				if retry, err := c.reclaimer.ForWrite(c.t.Context(), c.volume(4), disk(c)); err != nil || retry != (want != "") {
					c.t.Errorf("retry %t, error %v", retry, err)
				}
				c.expectIn(0, commands)
			}
		}
	}
	reclaimRows{
		"whatever the disk has reported":    {10, func(c C) { c.last(6, 5); c.last(5, 5) }, "purge v5"},
		"a small last copy stays":           {100, func(c C) { c.last(6, 5); c.last(5, 1) }, "purge v6"},
		"a small last copy is all there is": {100, func(c C) { c.last(5, 1) }, "purge v5"},
		"a last copy that would not help":   {100, func(c C) { c.last(5, 0.0001) }, ""},
		"a small replica goes first":        {100, func(c C) { c.last(5, 5); c.surplus(6, 1) }, "drop v6"},
		"the writer's empty snapshot":       {100, func(c C) { c.last(5, 5); c.snapshot(0, true) }, "delete v20"},
		"a replica spares that snapshot":    {100, func(c C) { c.surplus(5, 2); c.snapshot(0, true) }, "drop v5"},
		"an unrelated empty replica":        {100, func(c C) { c.surplus(5, 0) }, ""},
	}.run(t, write(func(c C) string { return c.disk }))

	// allocate leaves room on some of the other nodes.
	allocate := func(nodes int, change func(C)) func(C) {
		return func(c C) {
			for node := nodes; node < len(c.Reports); node++ {
				for disk := range c.Reports[node].Disks {
					c.fillDisk(node, disk, 100)
				}
			}
			c.Reports[7].Contents[0].Used = map[string]int64{c.volume(6).Id: 0}
			c.Reports[8].Contents[0].Used = map[string]int64{c.volume(6).Id: 0}
			c.last(6, 5)
			change(c)
		}
	}
	confine := func(rack string) func(C) {
		return func(c C) {
			c.volume(4).Rack, c.volume(4).Policy = rack, &metapb.Policy{Replicas: 1, Access: metapb.Policy_SAME_RACK}
		}
	}
	reclaimRows{
		"enough nodes have room":   {0, allocate(3, func(C) {}), ""},
		"one node is missing":      {0, allocate(2, func(C) {}), "purge v6"},
		"two nodes are missing":    {0, allocate(1, func(C) {}), "purge v6"},
		"a node with room is down": {0, allocate(3, func(c C) { c.stop("n0") }), "purge v6"},
		"its node has other room":  {0, allocate(1, func(c C) { c.fillDisk(6, 1, 50) }), ""},
		"too many are missing":     {0, allocate(0, func(C) {}), ""},
		"one extent fits":          {0, allocate(2, func(c C) { c.fill(100 - float64(block.DefaultExtentSize)/percent) }), ""},
		"less than an extent":      {0, allocate(2, func(c C) { c.report(6, 0.01, 0.01, 0.01) }), ""},
		"an empty snapshot stays":  {0, allocate(2, func(c C) { c.snapshot(0, true); c.Reports[6].Disks[0].State = metapb.Disk_FULL; c.fill(99) }), "purge v6"},
		"the disk is down":         {0, allocate(2, func(c C) { c.stop("n6") }), ""},
		"the disk is drained":      {0, allocate(2, func(c C) { c.stored().Drained = true }), ""},
		"another type of disk":     {0, allocate(2, func(c C) { c.volume(4).Policy.DiskType = "nvme" }), ""},
		"confined to this rack":    {0, allocate(3, confine("r6")), "purge v6"},
		"confined to another one":  {0, allocate(0, confine("r1")), ""},
	}.run(t, write(func(C) string { return "" }))

	c := newReclaimCase(t)
	allocate(2, func(c C) { // n7 can drop a replica of v5
		c.surplus(5, 0)
		content := c.Reports[7].Contents[0]
		content.Used, content.Details[c.volume(5).Id] = map[string]int64{c.volume(5).Id: 5 * percent}, &metapb.ImageUsage{Exclusive: 5 * percent}
		c.beat()
	})(c)
	account := c.Space.Current(c.Fleet.View())
	for range 200 { // the order of the nodes varies
		if items, _ := account.ForAllocation(c.volume(4)); len(items) != 1 || items[0].Volume != c.volume(5) {
			t.Fatalf("of two nodes' offers, these yield: %v", items)
		}
	}

	c = newReclaimCase(t)
	allocate(1, func(c C) { c.surplus(5, 5) })(c)
	for _, c.err = range []error{nil, block.ErrStale} { // one node frees space, and a second one cannot
		if !testkit.Must(c.reclaimer.ForWrite(t.Context(), c.volume(4), "")) {
			t.Errorf("after the error %v, a retry seems useless", c.err)
		}
	}
}

func TestReclaimableBytesAndKinds(t *testing.T) {
	c := newReclaimCase(t)
	c.last(6, 2)
	for least, want := range map[int64]int{2 * percent: 1, 2*percent + 1: 0} {
		if items := c.Space.Current(c.Fleet.View()).ForWrite(c.stored(), c.volume(4), least); len(items) != want {
			t.Errorf("for a write of %d bytes, these yield: %v", least, items)
		}
	}
	c.surplus(5, 2)
	c.snapshot(1, true)
	a := c.Space.Current(c.Fleet.View())
	if spare := a.Spare(c.stored()); spare != 3*percent {
		t.Errorf("%d bytes are spare", spare)
	}
	for used, want := range map[int64]space.Kind{48: space.SurplusReplica, 47: space.BackupSnapshot, 45: space.LastReplica} {
		if got := a.Loss(c.stored(), used*percent); got != want {
			t.Errorf("a level of %d%% costs a %v, want a %v", used, got, want)
		}
	}
}

func TestReclaimWaitsWhileADiskFreesSpace(t *testing.T) {
	c := newReclaimCase(t)
	c.fill(80)
	c.surplus(5, 5)
	c.surplus(6, 5)
	c.shortOf(75)
	c.expectIn(reclaimEvery, "drop v5")
	c.shortOf(70)
	c.expectIn(reclaimEvery, "")
	if waits := testkit.Must(c.reclaimer.ForNeed(t.Context(), space.Need{})); waits {
		t.Error("work that needs no space waits for the disk")
	}
}

// Two replicas must yield. Each row has the errors of their proposals.
func TestReclaimReportsWhetherToWait(t *testing.T) {
	for name, row := range map[string]struct {
		errs        []error
		retry, wait bool // a write, and admitted work
		err         error
	}{
		"both yield":       {[]error{nil, nil}, true, true, nil},
		"both are stale":   {[]error{block.ErrStale, block.ErrStale}, false, false, nil},
		"the first fails":  {[]error{block.ErrUnavailable}, false, false, block.ErrUnavailable},
		"the second fails": {[]error{nil, block.ErrUnavailable}, true, false, block.ErrUnavailable},
	} {
		for _, forWrite := range []bool{false, true} {
			c, errs := newReclaimCase(t), row.errs
			c.fill(90)
			c.surplus(5, 1.1)
			c.surplus(6, 1.1)
			c.reclaimer.Propose = func(context.Context, *metapb.Command) (r metadata.Result, err error) {
				err, errs = errs[0], errs[1:]
				return r, err
			}
			need := c.need(8)
			for _, node := range []int{0, 9} { // these have nothing to give up
				c.fillDisk(node, 0, 99)
				need.Add(c.Reports[node].Disks[0].Id, percent)
			}
			want, reclaim := row.wait, func() (bool, error) { return c.reclaimer.ForNeed(t.Context(), need) }
			if forWrite {
				want, reclaim = row.retry, func() (bool, error) { return c.reclaimer.ForWrite(t.Context(), c.volume(4), c.disk) }
			}
			if got, err := reclaim(); got != want || !errors.Is(err, row.err) || len(errs) > 0 {
				t.Errorf("%s, for a write: %t: got %t, %v, with %d proposals missing", name, forWrite, got, err, len(errs))
			}
		}
	}
}

func TestReclaimWithoutAClusterOrDisk(t *testing.T) {
	testkit.Check(t, (&Reclaimer{Env: Env{View: metadata.New().View}}).Round(t.Context(), 1))
	c := newReclaimCase(t)
	decide := func(*space.Account, *metapb.Disk) []space.Item { panic("it decides about a removed disk") }
	if testkit.Must(c.reclaimer.ForWrite(t.Context(), c.volume(4), "removed")) || testkit.Must(c.reclaimer.reclaimOn(t.Context(), "removed", decide)) {
		t.Error("a removed disk frees space")
	}
}

func TestReclaimWaitsAnewInEachTerm(t *testing.T) {
	c := newReclaimCase(t)
	c.last(6, 5)
	c.fill(99)
	c.expectIn(ReportsSettle, "")
	c.elapse(reclaimEvery)
	testkit.Check(t, c.reclaimer.Round(t.Context(), c.term+1))
	c.expectIn(0, "")
}

func TestReclaimForAdmittedWork(t *testing.T) {
	for need, want := range map[int64]string{16: "", 17: "drop v5", 20: "purge v6", 28: "drop v5, purge v6"} {
		c := newReclaimCase(t)
		c.fill(80)
		c.surplus(5, 3)
		c.last(6, 10)
		if err := c.Space.Reserve(c.Fleet.View(), c.volume(4), c.need(30), space.Requested); !errors.Is(err, block.ErrNoSpace) {
			t.Errorf("a need beyond the reclaimable space: %v", err)
		}
		for _, commands := range []string{want, ""} { // a renewal, while the disk frees them
			testkit.Check(t, c.Space.Reserve(c.Fleet.View(), c.volume(4), c.need(need), space.Requested))
			if freeing := testkit.Must(c.reclaimer.ForNeed(t.Context(), c.need(need))); freeing != (want != "") {
				t.Errorf("a need of %d%% waits: %t", need, freeing)
			}
			c.expectIn(0, commands)
		}
		if err := c.Space.Reserve(c.Fleet.View(), c.volume(1), c.need(30-need), space.Requested); !errors.Is(err, block.ErrNoSpace) {
			t.Errorf("space that is reserved for another volume: %v", err)
		}
	}
}

func TestReclaimWaitsForReports(t *testing.T) {
	c := newReclaimCase(t)
	for i := 4; i <= 6; i++ {
		c.last(i, 5)
	}
	c.fill(99)
	c.expectIn(ReportsSettle, "")
	c.fill(50)
	c.expectIn(reclaimEvery, "")
	c.fill(99)
	c.expectIn(ReportsSettle, "")
	c.expectIn(reclaimEvery, "purge v4")

	c.expectIn(freeingLimit/2, "")
	c.report(4, 2, 2, 2)
	c.expectIn(freeingLimit, "")
	c.expectIn(ReportsSettle+reclaimEvery, "purge v5") // the disk is stuck

	c.expectIn(reclaimEvery, "")
	c.report(5, 0, 0, 0) // and a writer takes the space
	c.expectIn(2*ReportsSettle, "")
	c.expectIn(reclaimEvery, "purge v6")
}

func TestReclaimKeepsOneReplicaOfEquallyFullDisks(t *testing.T) {
	c := newReclaimCase(t)
	c.surplus(6, 2)
	for node := 6; node <= 8; node++ {
		c.fillDisk(node, 0, 91)
	}
	c.expectIn(2*freeingLimit, "drop v6, drop v6")
}

// The replica has 5% of each disk, which does not bring a disk of 97% below the high-water mark.
func TestLastCopyStaysWhereThereIsMostRoom(t *testing.T) {
	for _, levels := range [][]float64{{91, 92, 97}, {97, 91, 92}, {92, 97, 91}, {91, 97, 97}} {
		c := newReclaimCase(t)
		c.surplus(6, 5)
		for i, level := range levels {
			content := c.Reports[6+i].Contents[0]
			content.Used, content.Details = c.Reports[6].Contents[0].Used, c.Reports[6].Contents[0].Details
			c.fillDisk(6+i, 0, level)
		}
		c.expectIn(ReportsSettle, "drop v6, drop v6")
		left := query.Disk(c.Fleet.View(), c.Fleet.View().Replicas(statetest.VolumeID(6))[0].DiskId)
		if want := fmt.Sprint("n", 6+slices.Index(levels, 91)); left.Node != want {
			t.Errorf("at %v%%, the last copy is on %s, want %s", levels, left.Node, want)
		}
	}
}

func TestReclaimLimitsTheDeletedVolumes(t *testing.T) {
	c := newReclaimCase(t)
	c.Fleet = statetest.NewFleet(t, 3, 1, c.now)
	c.reclaimer.View = c.Fleet.View
	for i := 1; i <= maxDeleted+1; i++ {
		id := statetest.VolumeID(i).String()
		for _, command := range []*metapb.Command{
			{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: id, Name: fmt.Sprint("v", i), Size: 1 << 20, Policy: c.volume(0).Policy}}},
			{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id, PurgeAt: c.now.Add(retention).UnixNano()}}},
		} {
			command.Time = int64(i)
			c.Commit(command)
		}
	}
	c.expectIn(reclaimEvery, "expire v1")
}

// A backup's snapshot has 5% of the disk, and a deleted volume has 3%.
func TestRevertsAndClonesCannotReclaimTheirSource(t *testing.T) {
	for name, needOf := range map[string]func(*reclaimCase) space.Need{
		"a revert": func(c *reclaimCase) space.Need {
			return space.RevertNeed(c.Fleet.View(), &c.Nodes.Usage, c.volume(20), nil)
		},
		"a clone": func(c *reclaimCase) space.Need {
			return space.CloneNeed(c.Fleet.View(), &c.Nodes.Usage, &metapb.Volume{Source: &metapb.Source{VolumeId: c.volume(20).Id}})
		},
	} {
		c := newReclaimCase(t)
		c.fill(90)
		c.snapshot(5, true)
		c.last(6, 3)
		need := needOf(c)
		need.Disks = c.need(10).Disks
		if err := c.Space.Reserve(c.Fleet.View(), c.volume(4), need, space.Requested); !errors.Is(err, block.ErrNoSpace) {
			t.Errorf("%s that fits only without its source: %v", name, err)
		}
		need.Disks = c.need(8).Disks
		testkit.Check(t, c.Space.Reserve(c.Fleet.View(), c.volume(4), need, space.Requested))
		testkit.Must(c.reclaimer.ForNeed(t.Context(), need))
		c.expectIn(0, "purge v6")
	}
}
