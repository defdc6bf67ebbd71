package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// rebuildTrials bounds the placements that a status tries, to learn whether a rebuild could start.
	rebuildTrials = 64
	// nearLimit is the fraction of their rate limit from which it counts as the bottleneck of moves. The
	// measured rate is too low, because it counts only whole extent groups.
	nearLimit = 2.0 / 3
)

// describeActivity says what the cluster does about each cause that concerns disks.
func (d *diagnoser) describeActivity() {
	work := map[string]plannedWork{}
	for _, w := range slices.Concat(d.Plan.Active, d.Plan.Queued) {
		if !query.IsPaused(d.View, w.Reason, w.Urgent) {
			work[w.From] = work[w.From].plus(plannedWork{1, w.Bytes, w.Reason})
		}
	}
	trials := rebuildTrials
	for _, c := range d.causes {
		if len(c.disks) == 0 || len(c.volumes) == 0 && c.kind != draining { // a drain also waits for deleted volumes
			continue
		}
		var planned plannedWork
		for _, disk := range c.disks {
			planned = planned.plus(work[disk])
		}
		_, timed := d.absences.Longest[c.disks[0]]
		timed = timed && c == d.impairment(d.disks[c.disks[0]])
		switch unavailable := c.kind == rackDown || c.kind == nodeDown || c.kind == diskAwaited || c.kind == diskFailed || timed; {
		case planned.moves > 0 || c.leaving || c.overdue:
			d.describeMoves(c, planned)
		case unavailable:
			d.describeWait(c, &trials)
		}
		if (c.kind == nodeDown || c.kind == rackDown) && planned.moves == 0 {
			c.nextStep += d.deadNodeAdvice(c, &trials)
		}
		if blocked := c.blocked(); len(blocked) > 0 && c.kind != diskFull && c.obstacle == "" {
			c.nextStep += fmt.Sprintf(" Blocked I/O resumes when a replica returns. If none will, see `gabion volume declare-lost %s`.", blocked[0].GetId())
		}
		c.nextStep += d.backupAdvice(c)
	}
}

// backupAdvice returns a sentence, with a leading space, if a volume that has no replica because of
// a cause can be restored.
func (d *diagnoser) backupAdvice(c *cause) string {
	if c.kind == diskFull {
		return ""
	}
	for _, vol := range c.blocked() {
		if d.Restorability(vol).GetState() == metapb.Restorability_RESTORABLE {
			return fmt.Sprintf(" If no replica of volume %s will return, restore its backup with --in-place --discard.", volumeName(vol))
		}
	}
	return ""
}

// plannedWork sums up the moves off some disks.
type plannedWork struct {
	moves  int
	bytes  int64
	reason metapb.Move_Reason // of the moves that run last
}

func (w plannedWork) plus(o plannedWork) plannedWork {
	return plannedWork{w.moves + o.moves, w.bytes + o.bytes, max(w.reason, o.reason)}
}

func (d *diagnoser) describeMoves(c *cause, planned plannedWork) {
	activity := "Moving data to other disks"
	if c.overdue || slices.ContainsFunc(c.disks, func(disk string) bool { return !d.reachable(disk) || d.disks[disk].Stalled() }) {
		activity = "Rebuilding the replicas on other disks"
	}
	switch {
	case planned.bytes > 0:
		c.activity = fmt.Sprintf("%s: %s left to copy.", activity, block.FormatSize(planned.bytes))
	case planned.moves > 0 || c.obstacle == "":
		c.activity = activity + "."
	}
	switch {
	case c.obstacle == "":
		c.left = d.Estimates.left[task{reason: planned.reason}]
		if rate := d.View.Rebalance().GetRate(); rate > 0 && c.left > 0 && planned.reason < metapb.Move_RELIEF &&
			float64(planned.bytes)/c.left.Seconds() >= nearLimit*float64(rate) {
			c.nextStep += fmt.Sprintf(" The limit of %s/s sets the pace: `gabion rebalance limit none` lifts it.", block.FormatSize(rate))
		}
	case c.kind == rebuilding:
		c.nextStep = c.obstacle
	default:
		c.nextStep += " " + c.obstacle
	}
}

// describeWait covers the time between the loss of a node or disk and its rebuild.
func (d *diagnoser) describeWait(c *cause, trials *int) {
	after := d.RebuildAfter
	switch {
	case after == 0:
		c.activity = "Waiting for it to return: --rebuild-after is 0, so nothing is rebuilt automatically."
	case !d.mayRebuild(c, trials):
		c.activity = "Waiting for it to return: its replicas cannot be rebuilt on the remaining disks."
	default:
		c.activity = "Waiting for it to return before rebuilding its replicas on other disks."
		c.left = max(query.RebuildDelay(d.View, d.disks[c.disks[0]], after)-d.longestAbsence(c.disks), time.Second)
		if postponed := query.RebuildPostponed(d.View, d.disks[c.disks[0]], d.Now); postponed > c.left {
			c.activity, c.left = "Waiting for it to return: a maintenance postpones the rebuild of its replicas.", postponed
		}
	}
}

// longestAbsence is how far the first of some disks is on its way to a rebuild.
func (d *diagnoser) longestAbsence(disks []string) (longest time.Duration) {
	for _, disk := range disks {
		longest = max(longest, d.absences.Longest[disk])
	}
	return longest
}

// deadNodeAdvice returns a sentence, with a leading space, on how to do without a node that is down.
// It may be empty. Of a rack's nodes it names the first with data, so the advice takes them in turn.
// Once the trials are used up, it assumes that the cluster has a spare.
func (d *diagnoser) deadNodeAdvice(c *cause, trials *int) string {
	n, subject, machine := d.View.Node(d.disks[c.disks[0]].GetNode()), "it", "the machine"
	if c.kind == rackDown {
		nodes := d.downRacks[n.GetRack()]
		n = d.View.Node(nodes[max(slices.IndexFunc(nodes, func(node string) bool { return d.downWithData[node] }), 0)])
		subject, machine = "node "+n.GetName(), "node "+n.GetName()
	}
	*trials--
	switch spare := *trials < 0 || query.CheckDrain(d.View, c.disks) == nil; {
	case spare && !c.leaving && d.mayRebuild(c, trials):
		return fmt.Sprintf(" If %s will not return, `gabion node drain %s` rebuilds them now.", subject, text.ShellWord(n.GetName()))
	case !spare && !query.AwaitsServer(n):
		return fmt.Sprintf(" To reinstall or replace %s, run `gabion node readmit %s`.", machine, text.ShellWord(n.GetName()))
	}
	return ""
}

// mayRebuild reports whether some of a cause's replicas would find a new disk. It tries one volume
// of each kind of policy, and assumes that they would once the trials are used up.
func (d *diagnoser) mayRebuild(c *cause, trials *int) bool {
	if *trials <= 0 {
		return true
	}
	topology := d.Nodes.Topology(d.View)
	for i, disk := range topology.Disks {
		if lost, reclaimable := slices.Contains(c.disks, disk.GetId()), d.balance(disk).Reclaimable; lost || reclaimable > 0 {
			disk = proto.CloneOf(disk)
			disk.Lost, disk.Available = disk.Lost || lost, disk.Available+reclaimable
			topology.Disks[i] = disk
		}
	}
	tried := map[string]bool{}
	for _, vol := range c.byName() {
		p := vol.Wanted()
		demands := fmt.Sprint(p.GetReplicas(), p.GetSpread(), p.GetAccess(), p.GetDiskType())
		if c.volumes[vol] || tried[demands] {
			continue
		}
		if tried[demands], *trials = true, *trials-1; *trials < 0 || d.findsDisk(topology, vol, c.disks) {
			return true
		}
	}
	return false
}

// findsDisk reports whether a volume's first extent group on the lost disks could move.
func (d *diagnoser) findsDisk(topology placement.Cluster, vol *metapb.Volume, lost []string) bool {
	id := query.ID(vol.GetId())
	for group := range d.View.ExtentGroups(id) {
		if slices.ContainsFunc(group.GetDisks(), func(disk string) bool { return slices.Contains(lost, disk) }) {
			return query.CanReplace(topology, d.View, id, group)
		}
	}
	return false
}

// progressWindow is the time over which a rate is measured.
const progressWindow = 5 * time.Minute

// Estimates is what the leader has measured of background work, for the time left in a status. It
// is immutable.
type Estimates struct {
	left map[task]time.Duration // 0: unknown
}

// Meter turns samples into Estimates. The zero value is empty.
type Meter struct {
	mu        sync.Mutex
	samples   map[task][]sample // oldest first
	estimates Estimates
}

// task is an amount of work that shrinks: the bytes of all moves with one reason, or a node's
// resync in replicas or in bytes.
type task struct {
	reason  metapb.Move_Reason
	node    string
	inBytes bool
}

type sample struct {
	at   time.Time
	left int64
}

// Estimates returns the latest ones.
func (m *Meter) Estimates() Estimates {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.estimates
}

// Sample records the work that is left. The plan may be nil.
func (m *Meter) Sample(in *Input) {
	left := map[task]int64{}
	if p := in.Plan; p != nil {
		for _, work := range slices.Concat(p.Active, p.Queued) {
			if !query.IsPaused(in.View, work.Reason, work.Urgent) {
				left[task{reason: work.Reason}] += work.Bytes
			}
		}
	}
	reports, bytes := in.reportedResyncs()
	for node, replicas := range query.OutOfSync(in.View) {
		if !in.Nodes.Up(node) {
			continue
		}
		if left[task{node: node}] = replicas; reports[node] == replicas {
			left[task{node: node, inBytes: true}] = bytes[node]
		}
	}
	m.record(in.Now, left)
}

// reportedResyncs returns how many resyncs the primaries report for each node, and their bytes
// left.
func (in *Input) reportedResyncs() (reports, bytes map[string]int64) {
	v := in.View
	reports, bytes = map[string]int64{}, map[string]int64{}
	for _, c := range in.liveReports() {
		if c.ResyncLeft == nil {
			continue
		}
		_, id, err := query.VolumeByID(v, c.GetVolumeId())
		if err != nil {
			continue
		}
		out := slices.DeleteFunc(v.Replicas(id), func(m *metapb.Replica) bool { return m.GetState() != metapb.Replica_OUT })
		if len(out) == 1 { // a report does not say which of several it means
			node := query.Disk(v, out[0].GetDiskId()).GetNode()
			reports[node]++
			bytes[node] += c.GetResyncLeft()
		}
	}
	return reports, bytes
}

// record adds a sample for each unfinished task, and forgets the other tasks.
func (m *Meter) record(now time.Time, left map[task]int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	samples, times := make(map[task][]sample, len(left)), make(map[task]time.Duration, len(left))
	for t, n := range left {
		recent := slices.DeleteFunc(m.samples[t], func(s sample) bool { return now.Sub(s.at) > progressWindow })
		samples[t] = append(recent, sample{now, n})
		times[t] = extrapolate(samples[t])
	}
	m.samples, m.estimates.left = samples, times
}

// extrapolate continues a task's progress since it was largest. It returns 0 if there has been
// none.
func extrapolate(samples []sample) time.Duration {
	peak, last := slices.MaxFunc(samples, func(a, b sample) int { return cmp.Compare(a.left, b.left) }), samples[len(samples)-1]
	if last.left >= peak.left {
		return 0
	}
	const longest = 365 * 24 * time.Hour // keeps the conversion from overflowing
	return time.Duration(min(float64(last.at.Sub(peak.at))*float64(last.left)/float64(peak.left-last.left), float64(longest)))
}

// resyncLeft prefers the measurement in bytes, which is finer.
func (e Estimates) resyncLeft(node string) time.Duration {
	return cmp.Or(e.left[task{node: node, inBytes: true}], e.left[task{node: node}])
}
