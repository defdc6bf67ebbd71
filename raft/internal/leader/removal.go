package leader

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// ForRemoval gives up what some volumes, by id, have on disks that are to be removed. It gives up
// nothing unless all of that may go: a deleted volume only if the planner has no room for it.
func (r *Reclaimer) ForRemoval(ctx context.Context, disks []string, volumes map[string]bool, plan *Plan) error {
	inTheWay := func(a *space.Account, disk string) []space.Item {
		return slices.DeleteFunc(a.Items(disk), func(it space.Item) bool {
			return !it.Covers(func(id string) bool { return volumes[id] })
		})
	}
	v := r.View()
	account := r.Space.Current(v)
	for _, disk := range disks {
		items := inTheWay(account, disk)
		due := func(it space.Item) bool {
			return !plan.blocks(it) && (it.Kind != space.BackupSnapshot || placement.Leaves(query.Disk(v, disk)))
		}
		if slices.ContainsFunc(items, due) || len(account.Evacuate(items)) < len(items) {
			return nil
		}
	}
	for _, disk := range disks {
		decide := func(a *space.Account, _ *metapb.Disk) []space.Item { return a.Evacuate(inTheWay(a, disk)) }
		if _, err := r.reclaimOn(ctx, disk, decide); err != nil {
			return err
		}
	}
	return nil
}

// blocks reports whether a part of an item cannot leave its disk.
func (p *Plan) blocks(it space.Item) bool {
	return it.Covers(func(id string) bool {
		return slices.ContainsFunc(p.ByVolume[query.ID(id)], func(x planner.Problem) bool { return x.Stuck() && x.Disk == it.Disk })
	})
}
