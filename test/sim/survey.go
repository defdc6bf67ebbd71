package sim

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
	"github.com/gabion-storage/gabion/server/storagenode/lineage"
)

// survey runs the production survey.
func (v *volume) survey(a core.Survey) {
	repair.Relate(a, v.core.Generation(), relationDriver{v}, func() { v.findData(a) })
}

// relationDriver schedules the calls that relate a snapshot to its siblings.
type relationDriver struct{ *volume }

func (d relationDriver) Sibling(id block.VolumeID, group block.GroupIndex, disks []block.DiskID) block.VolumeID {
	return lineage.Sibling(d.control.state.View(), id, group, disks)
}

func (d relationDriver) SharesScrub(id block.VolumeID, scrub uint64) bool {
	return lineage.SharesScrub(d.control.state.View(), id, scrub)
}

func (d relationDriver) Call(rep *core.Replica, do func(context.Context) error, then func(error)) {
	m := rep.Handle
	d.call(looks, m, func() error {
		handleOf(m).beforeChainEdit()
		err := do(context.Background())
		d.count("comparison")
		d.tracef("disk %d: comparison for snapshot %.8s: %s", diskOf(m), d.id, outcome(err))
		return err
	}, then)
}

func (d relationDriver) ReadGroupMap(id block.VolumeID, group block.GroupIndex, then func(core.Map, error)) {
	life := d.life
	d.consult("sibling", id, func(m core.Map, err error) {
		m.ExtentGroups = slices.DeleteFunc(m.ExtentGroups, func(r core.ExtentGroup) bool { return r.Index != group })
		d.post(life, func() { then(m, err) })
	})
}

// findData asks each replica at a different moment.
func (v *volume) findData(a core.Survey) {
	for _, rep := range a.Of {
		m, g := rep.Handle, v.core.Generation()
		var data core.Regions
		v.call(looks, m, func() error {
			data = repair.FindData(context.Background(), a, g, m)
			return nil
		}, func(err error) {
			found := data
			for n := 0; err != nil && n < len(found); n++ {
				found[n] = ^uint64(0)
			}
			v.tracef("disk %d: survey of [%d, +%d), dirty bits %t: %s, %x", diskOf(m), a.Offset, a.Length, a.Dirty, outcome(err), found)
			v.event(func(c *core.Core) { c.Surveyed(a, rep, found) })
		})
	}
}
