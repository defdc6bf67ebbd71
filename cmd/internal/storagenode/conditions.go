package storagenode

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica"
)

const (
	maxConditions = 100 // in one report

	// debounce is how long something is wrong with a volume before it is reported (to be opened is nothing to attend to),
	// and how long nothing is before that is believed: requests that wait are tried again now and then, all at once.
	debounce = 3 * time.Second
)

// conditionTracker are what is wrong on this node and not in the states of its disks,
// for `gabion status`. Only one goroutine calls now.
type conditionTracker struct {
	disks    func() []replica.Report
	volumes  func() []primary.VolumeStatus
	problems map[block.VolumeID]volumeProblem
}

// volumeProblem is what is wrong with a volume.
type volumeProblem struct {
	first, last     time.Time // seen
	problem, remedy string
	degraded        bool // nobody waits, and what is over is over
}

func (c *conditionTracker) current() []*metapb.Condition {
	var list []*metapb.Condition
	tell := func(severity metapb.Condition_Severity, object, problem, remedy string) {
		list = append(list, &metapb.Condition{Severity: severity, Object: adapt.TruncateText(object), Problem: adapt.TruncateText(problem), Remedy: adapt.TruncateText(remedy)})
	}
	complain := func(object, problem, remedy string) { tell(metapb.Condition_ERROR, object, problem, remedy) }
	for _, d := range c.disks() {
		if d.ID.IsZero() && !d.Online {
			complain("disk "+d.Path, "The disk cannot be opened: "+d.Problem+".", "Check the kernel log and the mount. The server adds the disk as soon as it can open it.")
		}
		if n := len(d.Unknown); n > 0 {
			complain("disk "+d.ID.String(),
				fmt.Sprintf("The metadata service does not know %d volumes on %s (the first is %s): the metadata is older than the disk, or the disk came from elsewhere.", n, d.Path, d.Unknown[0]),
				"The server leaves their files untouched. Restore a newer backup of the metadata, or return the disk to where it came from.")
		}
	}
	wrong, now := make(map[block.VolumeID]volumeProblem, len(c.problems)), time.Now()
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
		wrong[v.ID] = w
		switch {
		case w.last.Sub(w.first) < debounce:
		case w.degraded:
			tell(metapb.Condition_WARNING, "volume "+v.Name, w.problem, w.remedy)
		default:
			complain("volume "+v.Name, w.problem, w.remedy)
		}
	}
	c.problems = wrong
	if more := len(list) - maxConditions; more > 0 {
		list = list[:maxConditions]
		complain("metrics", fmt.Sprintf("This node has %d more problems.", more), "See gabion_volume_problem and the disk metrics on its HTTP port.")
	}
	return list
}
