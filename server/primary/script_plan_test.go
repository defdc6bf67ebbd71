package primary

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// planVerb executes a verb that stands for the planner or an operator. The core learns of the
// result at the next "changed".
func (s *script) planVerb(verb string, args []string) {
	switch verb {
	case "move": // [from=A] [to=B] [runs=1,0]; without arguments, cancels the move
		s.meta.edit(func(m *core.Map) { m.Move = moveOf(args) })
	case "set": // write-through | flush | on-full=error | on-full=wait
		s.meta.edit(func(m *core.Map) {
			v := &m.Volume
			if onFull, ok := option(args, "on-full"); ok {
				v.WaitWhenFull = onFull == "wait"
			} else {
				v.WriteThrough, v.WantsWriteThrough = false, has(args, "write-through")
			}
		})
	case "limit": // [iops=N] [throughput=N]
		s.meta.edit(func(m *core.Map) {
			m.Volume.Limits = block.Limits{IOPS: number(args, "iops", 0), Throughput: number(args, "throughput", 0)}
		})
	case "remedy": // none | move | mark-out: the answer to ReportFull
		s.remedy = core.Remedy(slices.Index(remedyNames, args[0]))
	case "flag": // A [full]: sets the computed fields of a replica record
		for i := range s.meta.m.Replicas {
			if m := &s.meta.m.Replicas[i]; m.Disk == diskID(args[0]) {
				m.Full = has(args, "full")
			}
		}
	case "waits": // whether the map opens a closed volume
		s.printf("%v", s.meta.m.Waits())
	default:
		s.t.Fatalf("no such verb: %s", verb)
	}
}

var remedyNames = []string{core.RemedyNone: "none", core.RemedyMove: "move", core.RemedyMarkOut: "mark-out"}

func moveOf(args []string) (m core.Move) {
	if name, ok := option(args, "from"); ok {
		m.From = diskID(name)
	}
	if name, ok := option(args, "to"); ok {
		m.To = diskID(name)
	}
	runs, _ := option(args, "runs")
	for text := range strings.SplitSeq(runs, ",") {
		if n, err := strconv.Atoi(text); err == nil {
			m.ExtentGroups = append(m.ExtentGroups, block.GroupIndex(n))
		}
	}
	return m
}

// answerPlan makes the calls that concern moves and full disks.
func (s *script) answerPlan(a core.Action) {
	c := s.core
	switch a := a.(type) {
	case core.Replace:
		group, err := s.meta.ReplaceDisk(context.Background(), s.meta.m.Volume.ID, c.Generation(), a.ExtentGroup)
		s.printf("replace %d:%s: %s", a.ExtentGroup, diskNames(group.Disks), errorName(err))
		c.Replaced(group, err)
	case core.ArriveGroups:
		err := s.next("fail arrive")
		s.printf("arrive %d on %s: %s", a.ExtentGroups[0], diskName(a.Replica.Disk), errorName(err))
		c.Arrived(a.Replica, err)
	case core.SettleGroups:
		s.printf("settle %s keep %v delete %v", diskName(a.Replica.Disk), a.Here, a.Gone)
		c.Settled(a, s.next("fail settle"))
	case core.ReportFull:
		name, err := "placement", s.next("fail full")
		if !a.Disk.IsZero() {
			name = diskName(a.Disk)
		}
		s.printf("report full %s %v: %s %s", name, a.ExtentGroups, remedyNames[s.remedy], errorName(err))
		c.FullReported(a, s.remedy, err)
	default:
		s.answerSilently(a)
	}
}

// answerSilently makes the calls that scripts do not show. The simulator tests their rules.
func (s *script) answerSilently(a core.Action) {
	c := s.core
	switch a := a.(type) {
	case core.StoreLayout:
		c.LayoutStored(a, nil)
	case core.StoreStamp:
		s.replica(diskName(a.Replica.Disk)).stamp = a.Stamp
		c.StampStored(a, nil)
	case core.ReportStamps:
		c.StampsReported(a, nil)
	case core.AskTurn:
		c.TurnCame(a, false)
	case core.Survey:
		var all core.Regions
		for n := range all {
			all[n] = ^uint64(0)
		}
		for _, rep := range a.Of {
			c.Surveyed(a, rep, all)
		}
	}
}

func diskNames(disks []block.DiskID) (names string) {
	for _, d := range disks {
		names += diskName(d)
	}
	return names
}

// plannedPlacement applies the stored move to an extent group.
func (s *memMetadata) plannedPlacement(r core.ExtentGroup) core.ExtentGroup {
	switch m := s.m.Move; {
	case !slices.Contains(m.ExtentGroups, r.Index) || m.To.IsZero():
	case m.From.IsZero():
		r.Disks = append(r.Disks, m.To)
	default:
		r.Disks[slices.Index(r.Disks, m.From)] = m.To
	}
	return r
}

// moveGroup changes the placement of an extent group, and strikes it off the stored move.
func (s *memMetadata) moveGroup(next core.ExtentGroup) {
	i := slices.IndexFunc(s.m.ExtentGroups, func(r core.ExtentGroup) bool { return r.Index == next.Index })
	for n, m := range s.m.Replicas {
		if slices.Contains(s.m.ExtentGroups[i].Disks, m.Disk) && !slices.Contains(next.Disks, m.Disk) {
			s.m.Replicas[n].Moved = s.m.Generation
		}
	}
	s.m.ExtentGroups[i] = next
	if s.m.Move.ExtentGroups = without(s.m.Move.ExtentGroups, next.Index); len(s.m.Move.ExtentGroups) == 0 {
		s.m.Move = core.Move{}
	}
}

func without[T comparable](list []T, x T) []T {
	return slices.DeleteFunc(slices.Clone(list), func(y T) bool { return x == y })
}
