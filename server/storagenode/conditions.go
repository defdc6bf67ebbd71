package storagenode

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

const (
	maxConditions = 100 // in one report

	// debounce is how long a volume's problem must last before it is reported, so that opening a
	// volume raises none. The problem must also be absent for this long before it is cleared,
	// because it disappears briefly whenever blocked requests are retried.
	debounce = 3 * time.Second
)

// condition returns a problem for `gabion status`, within the limits of a heartbeat's texts.
func condition(severity metapb.Condition_Severity, object, problem, remedy string) *metapb.Condition {
	return &metapb.Condition{
		Severity: severity, Object: metapb.TruncateText(object), Problem: metapb.TruncateText(problem), Remedy: metapb.TruncateText(remedy),
	}
}

// warning returns a warning about this node.
func (c *Config) warning(problem, remedy string) *metapb.Condition {
	return condition(metapb.Condition_WARNING, "node "+c.Node, problem, remedy)
}

// conditionTracker finds this node's problems for `gabion status`, other than those that disk
// states already show. It is not safe for concurrent use.
type conditionTracker struct {
	disks    func() []replica.Report
	volumes  func() []core.VolumeStatus
	problems map[block.VolumeID]volumeProblem
}

// volumeProblem is the most recent problem of a volume.
type volumeProblem struct {
	first, last     time.Time // when it was observed
	problem, remedy string
	degraded        bool // I/O is not blocked, so it clears without delay
}

func (c *conditionTracker) current() []*metapb.Condition {
	var list []*metapb.Condition
	add := func(severity metapb.Condition_Severity, object, problem, remedy string) {
		list = append(list, condition(severity, object, problem, remedy))
	}
	addError := func(object, problem, remedy string) { add(metapb.Condition_ERROR, object, problem, remedy) }
	for _, d := range c.disks() {
		if d.ID.IsZero() && !d.Online {
			addError("disk "+d.Path, "The disk cannot be opened: "+d.Problem+".", "Check the kernel log and the mount. The server adds the disk as soon as it can open it.")
		}
		if n := len(d.Unknown); n > 0 {
			addError("disk "+d.ID.String(),
				fmt.Sprintf("The metadata service does not know %d volumes on %s (the first is %s): the metadata is older than the disk, or the disk came from elsewhere.", n, d.Path, d.Unknown[0]),
				"The server leaves their files untouched. Restore a newer backup of the metadata, or return the disk to where it came from.")
		}
	}
	problems, now := make(map[block.VolumeID]volumeProblem, len(c.problems)), time.Now()
	for _, v := range c.volumes() {
		w, known := c.problems[v.ID]
		if v.Problem != "" {
			if !known {
				w.first = now
			}
			w.last, w.problem, w.remedy, w.degraded = now, v.Problem, v.Remedy, v.Degraded
		} else if !known || w.degraded || now.Sub(w.last) >= debounce {
			continue
		}
		problems[v.ID] = w
		switch {
		case w.last.Sub(w.first) < debounce:
			continue
		case w.degraded:
			add(metapb.Condition_WARNING, "volume "+v.Name, w.problem, w.remedy)
			list[len(list)-1].ResyncLeft = resyncLeft(v)
		default:
			addError("volume "+v.Name, w.problem, w.remedy)
		}
		list[len(list)-1].VolumeId = v.ID.String()
	}
	c.problems = problems
	if more := len(list) - maxConditions; more > 0 {
		// The leader gives the omitted problems the cause of the last one that is listed.
		slices.SortStableFunc(list, func(a, b *metapb.Condition) int { return cmp.Compare(urgency(b), urgency(a)) })
		severity := list[maxConditions].GetSeverity()
		list = list[:maxConditions]
		add(severity, "metrics", fmt.Sprintf("This node has %d more problems.", more), "See gabion_volume_problem and the disk metrics on its HTTP port.")
	}
	return list
}

// urgency ranks errors above warnings, and those above resyncs that are under way.
func urgency(c *metapb.Condition) int {
	if c.ResyncLeft != nil {
		return 0
	}
	return int(c.GetSeverity())
}

// resyncLeft returns the bytes that a volume's resyncs have yet to compare, or nil if none runs at
// its ordinary speed.
func resyncLeft(v core.VolumeStatus) (left *int64) {
	for _, m := range v.Replicas {
		if m.State == core.StateResyncing && !m.Slowed {
			left = cmp.Or(left, new(int64))
			*left += m.Left
		}
	}
	return left
}
