package metadata

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// planning sets the command of a script line about moves, policies or the operator's settings.
func (a args) planning(verb string, c *metapb.Command) {
	switch verb {
	case "plan", "cancel": // plan v1 v2 from=d1 to=d2 runs=(0, 1) [reason=drain] [urgent=true] [version=3]
		plan := &metapb.PlanMoves{}
		for _, v := range a.positional() {
			e := &metapb.VolumeMove{VolumeId: id(v), Version: uint64(a.num("version", 0))}
			if verb == "plan" {
				e.Move = &metapb.Move{FromDisk: id(a.str("from", "")), ToDisk: id(a.str("to", "")), ExtentGroups: a.indexes("runs"), Urgent: a.d.HasArg("urgent"),
					Reason: metapb.Move_Reason(metapb.Move_Reason_value[strings.ToUpper(a.str("reason", "policy"))])}
			}
			plan.Moves = append(plan.Moves, e)
		}
		plan.Moves = slices.Repeat(plan.Moves, a.num("times", 1))
		c.Kind = &metapb.Command_PlanMoves{PlanMoves: plan}
	case "set": // with the flags of `gabion volume create`
		changes := &metapb.Policy{}
		for _, p := range metapb.PolicyParameters() {
			p.Set(changes, a.str(p.Flag, ""))
		}
		c.Kind = &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: a.id(0), Changes: changes, AnyDiskType: a.flag("any-type")}}
	case "pause":
		c.Kind = &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: new(!a.flag("undo"))}}
	case "limit":
		c.Kind = &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Rate: new(a.size("rate", "0"))}}
	case "cordon":
		c.Kind = &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: a.positional()[0], Cordoned: !a.flag("undo")}}
	case "assign":
		c.Kind = &metapb.Command_SetDiskType{SetDiskType: &metapb.SetDiskType{DiskId: a.id(0), Type: a.str("type", "")}}
	case "pin":
		c.Kind = &metapb.Command_PinPrimary{PinPrimary: &metapb.PinPrimary{VolumeId: a.id(0), Node: a.str("node", "n1")}}
	}
}

func (a args) indexes(key string) (list []uint32) {
	for _, text := range a.list(key) {
		n, _ := strconv.Atoi(text)
		list = append(list, uint32(n))
	}
	return list
}

// showLayouts shows what the planner and the primaries see of all volumes that have data.
func (s *script) showLayouts() string {
	var b strings.Builder
	v := s.View()
	for l := range v.Layouts() {
		fmt.Fprintf(&b, "%s on %v", l.ID, l.Sets)
		for _, d := range l.Volume.Policy.Differences(l.Volume.Wanted()) {
			fmt.Fprintf(&b, ", %s %s->%s", d.Name, d.Actual, d.Requested)
		}
		for _, group := range l.Move.GetExtentGroups() {
			fmt.Fprintf(&b, ", %d goes to %v", group, v.NextPlacement(l.ID, block.GroupIndex(group)).GetDisks())
		}
		if l.Move != v.Map(l.ID).Move {
			b.WriteString(", paused")
		}
		if slices.Contains(slices.Collect(v.Unsettled()), l.ID) {
			b.WriteString(", unsettled")
		}
		b.WriteByte('\n')
	}
	return b.String()
}
