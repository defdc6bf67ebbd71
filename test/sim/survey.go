package sim

import (
	"context"

	"github.com/gabion-storage/gabion/server/primary"
)

// survey runs the production survey on each replica, at a different moment on each.
func (v *volume) survey(a primary.Survey) {
	for _, cp := range a.Of {
		m, g := cp.Member, v.core.Generation()
		var data primary.Regions
		v.call(looks, m, func() error {
			data = primary.FindData(context.Background(), a, g, m)
			return nil
		}, func(err error) {
			found := data
			for n := 0; err != nil && n < len(found); n++ {
				found[n] = ^uint64(0)
			}
			v.tracef("disk %d: survey of [%d, +%d), dirty bits %t: %s, %x", diskOf(m), a.Offset, a.Length, a.Dirty, outcome(err), found)
			v.event(func(c *primary.Core) { c.Surveyed(a, cp, found) })
		})
	}
}
