package leader

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// reclaimEvery is the period of the Reclaimer.
	reclaimEvery = time.Second
	// maxDeleted limits the deleted volumes that a cluster retains.
	maxDeleted = 10_000
)

// Reclaimer purges deleted volumes when their retention period ends, and gives up the data that the
// account of space chooses; see raft/internal/space/DESIGN.md. It is safe for concurrent use.
type Reclaimer struct {
	Env
	// LastPlan returns the planner's last result, or nil.
	LastPlan func() *Plan

	mu sync.Mutex // from a decision to its last commit

	wanted stopwatches // how long each disk has needed a valuable item; used only by Round
}

// Round is to be called every reclaimEvery.
func (r *Reclaimer) Round(ctx context.Context, term uint64) error {
	v := r.View()
	if v.Cluster() == nil {
		return nil
	}
	r.wanted.beginRound(term, r.Clock())
	plan, recent := r.LastPlan(), r.Space.Recent(v)
	var failed error
	for _, d := range recent.Disks() {
		id := d.GetId()
		if len(r.unrequested(recent, d, plan)) == 0 {
			continue
		}
		wanted := r.wanted.elapsed(id)
		_, err := r.reclaimOn(ctx, id, func(a *space.Account, d *metapb.Disk) []space.Item {
			items := r.unrequested(a, d, plan)
			if wanted < ReportsSettle && slices.ContainsFunc(items, func(it space.Item) bool { return it.Kind > space.SurplusReplica }) {
				return nil
			}
			return items
		})
		failed = errors.Join(failed, err)
	}
	return errors.Join(failed, r.expire(ctx))
}

// expire purges the volumes whose period has ended, and the oldest beyond maxDeleted.
func (r *Reclaimer) expire(ctx context.Context) error {
	list := slices.DeleteFunc(slices.Collect(r.View().Deleted()), func(vol *metapb.Volume) bool { return vol.GetDeletion().GetPurgeAt() == 0 })
	for i, vol := range list {
		deletedAt := time.Unix(0, vol.GetDeletion().GetDeletedAt())
		age := r.View().Settings().GetClock().Age(deletedAt, r.Clock())
		if len(list)-i > maxDeleted || space.Expired(r.View(), vol, deletedAt.Add(age).UnixNano()) {
			if _, err := r.Propose(ctx, purgeCommand(vol, space.Temporary(r.View(), vol, vol.GetDeletion().GetDeletedAt()))); err != nil {
				return err
			}
		}
	}
	return nil
}

// unrequested returns the items that a disk gives up for its own sake, or for the planner's.
func (r *Reclaimer) unrequested(a *space.Account, d *metapb.Disk, plan *Plan) []space.Item {
	items := a.Routine(d)
	if len(items) > 0 || plan == nil {
		return items
	}
	if used, short := plan.Shortages[d.GetId()]; short && !a.Freeing(d) {
		return a.Lower(d, used)
	}
	if !d.GetLost() && d.GetState() != metapb.Disk_FAILED && !r.Nodes.Up(d.GetNode()) { // it may only be restarting
		return nil
	}
	stuck, leaves := plan.stuckOn[d.GetId()], func(w planner.Work) bool { return w.From == d.GetId() }
	if len(stuck) == 0 || slices.ContainsFunc(plan.Active, leaves) || slices.ContainsFunc(plan.Queued, leaves) {
		return nil
	}
	return a.Obstructing(d, stuck)
}

// ForWrite reclaims data for a write that a disk has refused. An empty id means that no disk has
// room for a new extent group. It reports whether a retry is worthwhile.
func (r *Reclaimer) ForWrite(ctx context.Context, writer *metapb.Volume, disk string) (retry bool, err error) {
	decide := func(a *space.Account) (items []space.Item) {
		if disk == "" {
			items, retry = a.ForAllocation(writer)
		} else if d := a.Disk(disk); d != nil {
			items, retry = a.ForWrite(d, writer, 0), a.Freeing(d)
		}
		return items
	}
	r.mu.Lock() // also for the first look, which must not fall between a commit and its record
	defer r.mu.Unlock()
	if len(decide(r.Space.Recent(r.View()))) == 0 {
		return retry, nil
	}
	a := r.Space.Current(r.View())
	some, err := r.giveUp(ctx, a, decide(a))
	return retry || some, err
}

// ForNeed reclaims data for admitted work. It reports whether the work should wait for a disk to
// free that.
func (r *Reclaimer) ForNeed(ctx context.Context, need space.Need) (freeing bool, err error) {
	recent := r.Space.Last(r.View())
	for _, d := range recent.Disks() {
		if recent.Shortage(d, need) == 0 {
			continue
		}
		waits, err := r.reclaimOn(ctx, d.GetId(), func(a *space.Account, d *metapb.Disk) []space.Item { return a.ForNeed(d, need) })
		if err != nil {
			return false, err
		}
		freeing = freeing || waits
	}
	return freeing, nil
}

// reclaimOn gives up the items that decide chooses from a current account. It reports whether the
// disk is freeing space afterwards.
func (r *Reclaimer) reclaimOn(ctx context.Context, disk string, decide func(*space.Account, *metapb.Disk) []space.Item) (freeing bool, _ error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	a := r.Space.Current(r.View())
	d := a.Disk(disk)
	if d == nil {
		return false, nil
	}
	some, err := r.giveUp(ctx, a, decide(a, d))
	return a.Freeing(d) || some, err
}

// giveUp reports whether any of the items has yielded.
func (r *Reclaimer) giveUp(ctx context.Context, a *space.Account, items []space.Item) (some bool, _ error) {
	for _, it := range items {
		switch err := r.commit(ctx, it); {
		case errors.Is(err, block.ErrStale): // it was undeleted or is in use
			continue
		case err != nil:
			return some, err
		}
		some = true
		r.Log.Info("reclaimed data, because its space or its disk is needed", "kind", it.Kind.String(), "volume_id", it.Volume.GetId(), "disk_id", it.Disk)
		for _, freed := range a.FreedWith(it) {
			r.Space.expect(a.Disk(freed.Disk), freed)
		}
	}
	return some, nil
}

// commit proposes the commands that give up an item.
func (r *Reclaimer) commit(ctx context.Context, it space.Item) error {
	var commands []*metapb.Command
	switch it.Kind {
	case space.TemporaryClone, space.LastReplica:
		commands = append(commands, purgeCommand(it.Volume, true))
	case space.SurplusReplica:
		commands = append(commands, reclaimCommand(&metapb.Reclaim{VolumeId: it.Volume.GetId(), DeletedAt: it.Volume.GetDeletion().GetDeletedAt(), DiskId: it.Disk}))
	case space.BackupSnapshot:
		for _, id := range it.Images {
			commands = append(commands, reclaimCommand(&metapb.Reclaim{VolumeId: id}))
		}
	}
	for _, c := range commands {
		if _, err := r.Propose(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

func reclaimCommand(c *metapb.Reclaim) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Reclaim{Reclaim: c}}}}
}

func purgeCommand(vol *metapb.Volume, withSnapshots bool) *metapb.Command {
	c := &metapb.PurgeVolumeRequest{VolumeId: vol.GetId(), DeletedAt: vol.GetDeletion().GetDeletedAt(), WithSnapshots: withSnapshots}
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Purge{Purge: c}}}}
}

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
