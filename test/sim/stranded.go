package sim

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// noteStranded marks a read as tentative if its extent group has a stranded replica. The manual
// allows an unacknowledged write to appear or disappear after such a read.
func (v *volume) noteStranded(io *core.IO) {
	if !v.hasStranded(v.geometry.ExtentGroup(io.Offset)) {
		return
	}
	r := io.Request().Req
	for _, k := range r.Slot.(*conn).dev.pending {
		if k.cookie == r.Cookie {
			k.tentative = true
		}
	}
}

// hasStranded reports whether an in-sync replica of a group is out of service, and cannot be marked
// out because another of its groups has no replica in service.
func (v *volume) hasStranded(group block.GroupIndex) bool {
	states := map[string]core.ReportedState{}
	for _, m := range v.core.Status().Replicas {
		states[m.Disk.String()] = m.State
	}
	serves := func(disk string) bool { return states[disk] == core.StateIn }
	view := v.control.state.View()
	for _, disk := range view.ExtentGroup(v.id, group).GetDisks() {
		if states[disk] != core.StateUnreachable {
			continue
		}
		for other := range view.ExtentGroups(v.id) {
			if slices.Contains(other.Disks, disk) && !slices.ContainsFunc(other.Disks, serves) {
				return true
			}
		}
	}
	return false
}
