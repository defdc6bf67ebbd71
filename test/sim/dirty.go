package sim

import (
	"context"

	"github.com/gabion-storage/gabion/server/primary/core"
)

func (v *volume) clearDirtyBits(a core.ClearDirtyBits) {
	ctx, m, g := context.Background(), a.Replica.Handle, v.core.Generation()
	v.call(clears, m, func() (err error) {
		if a.Expire {
			v.count("dirty bits: expired")
			err = handleOf(m).ExpireDirtyBits(ctx, g, a.Upto)
		} else {
			err = m.ClearDirtyBits(ctx, g, a.Upto, a.Equal)
		}
		v.tracef("disk %d: clear marks up to %d, equal %t, expire %t: %s", diskOf(m), a.Upto, a.Equal, a.Expire, outcome(err))
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.Cleared(a.Replica, err) }) })
}
