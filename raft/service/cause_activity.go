package service

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// rebuildTrials bounds the placements that a status tries, to learn whether a rebuild could start.
const rebuildTrials = 32

// describeActivity says what the cluster does about each cause that concerns disks.
func (d *diagnosis) describeActivity() {
	work := map[string]plannedWork{}
	for _, w := range slices.Concat(d.plan.Active, d.plan.Queued) {
		if !isPaused(d.view, w.Reason, w.Urgent) {
			work[w.From] = work[w.From].plus(plannedWork{1, w.Bytes, w.Reason})
		}
	}
	trials, impaired := rebuildTrials, d.service.nodes.replaceable(d.view)
	for _, c := range d.causes {
		if len(c.disks) == 0 || len(c.volumes) == 0 {
			continue
		}
		var planned plannedWork
		for _, disk := range c.disks {
			planned = planned.plus(work[disk])
		}
		timed := impaired[c.disks[0]] && c == d.impairment(d.disks[c.disks[0]])
		switch unavailable := c.kind == rackDown || c.kind == nodeDown || c.kind == diskFailed || timed; {
		case planned.moves > 0 || c.leaving:
			d.describeMoves(c, planned)
		case unavailable:
			d.describeWait(c, &trials)
		}
		if blocked := c.blocked(); len(blocked) > 0 && c.kind != diskFull && c.obstacle == "" {
			c.nextStep += fmt.Sprintf(" Blocked I/O resumes when a replica returns. If none will, see `gabion volume declare-lost %s`.", blocked[0].GetId())
		}
	}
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

func (d *diagnosis) describeMoves(c *cause, planned plannedWork) {
	activity := "Moving data to other disks"
	if slices.ContainsFunc(c.disks, func(disk string) bool { return !d.reachable(disk) || d.disks[disk].Stalled() }) {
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
		c.left = d.service.progress.left(task{reason: planned.reason})
	case c.kind == rebuilding:
		c.nextStep = c.obstacle
	default:
		c.nextStep += " " + c.obstacle
	}
}

// describeWait covers the time between the loss of a node or disk and its rebuild.
func (d *diagnosis) describeWait(c *cause, trials *int) {
	after := d.service.config.RebuildAfter
	switch {
	case after == 0:
		c.activity = "Waiting for it to return: --rebuild-after is 0, so nothing is rebuilt automatically."
	case !d.mayRebuild(c, trials):
		c.activity = "Waiting for it to return: its replicas cannot be rebuilt on the remaining disks."
		return
	default:
		c.activity = "Waiting for it to return before rebuilding its replicas on other disks."
		c.left = max(after-d.service.progress.longestOutage(c.disks), time.Second)
	}
	if c.kind == nodeDown {
		c.nextStep += fmt.Sprintf(" If it will not return, `gabion node drain %s` rebuilds them now.", d.disks[c.disks[0]].GetNode())
	}
}

// mayRebuild reports whether some of a cause's replicas would find a new disk. It tries one volume
// of each kind of policy, and assumes that they would once the trials are used up.
func (d *diagnosis) mayRebuild(c *cause, trials *int) bool {
	if *trials <= 0 {
		return true
	}
	cell := d.service.nodes.cell(d.view)
	for i, disk := range cell.Disks {
		if slices.Contains(c.disks, disk.GetId()) {
			cell.Disks[i] = proto.CloneOf(disk)
			cell.Disks[i].Lost = true
		}
	}
	tried := map[string]bool{}
	for _, vol := range c.byName() {
		p := vol.Wanted()
		demands := fmt.Sprint(p.GetReplicas(), p.GetSpread(), p.GetAccess(), p.GetDiskType())
		if c.volumes[vol] || tried[demands] {
			continue
		}
		if tried[demands], *trials = true, *trials-1; *trials < 0 || d.findsDisk(cell, vol, c.disks) {
			return true
		}
	}
	return false
}

// findsDisk reports whether a volume's first extent group on the lost disks could move.
func (d *diagnosis) findsDisk(cell placement.Cell, vol *metapb.Volume, lost []string) bool {
	_, id, err := findID(d.view, vol.GetId())
	if err != nil {
		return false
	}
	for run := range d.view.Runs(id) {
		if slices.ContainsFunc(run.GetDisks(), func(disk string) bool { return slices.Contains(lost, disk) }) {
			_, err := replaceDisk(cell, d.view, id, run)
			return err == nil
		}
	}
	return false
}
