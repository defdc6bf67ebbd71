package sim

import (
	"context"

	"github.com/gabion-storage/gabion/server/primary/core"
)

func (v *volume) clearMarks(a core.ClearMarks) {
	ctx, m, g := context.Background(), a.Copy.Member, v.core.Generation()
	v.call(clears, m, func() (err error) {
		if a.Expire {
			v.count("dirty bits: expired")
			err = handleOf(m).ExpireMarks(ctx, g, a.Upto)
		} else {
			err = m.ClearMarks(ctx, g, a.Upto, a.Equal)
		}
		v.tracef("disk %d: clear marks up to %d, equal %t, expire %t: %s", diskOf(m), a.Upto, a.Equal, a.Expire, outcome(err))
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.Cleared(a.Copy, err) }) })
}
