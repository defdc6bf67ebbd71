package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/redundancy"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// "Swapping a disk" in server/replica/DESIGN.md describes the steps.

const (
	swapHold     = 15 * time.Second // how long a call waits for a change
	swapPoll     = time.Second
	closeTimeout = 5 * time.Second  // a hung disk never closes
	checkTimeout = 25 * time.Second // longer than a server waits for a read
)

// swap is one attempt to advance a replacement. All of its state is in the old disk's record.
type swap struct {
	*diskAPI
	in   *metapb.SwapDiskRequest
	old  *metapb.Disk
	node *metapb.Node
}

// SwapDisk implements the API.
func (s *diskAPI) SwapDisk(ctx context.Context, in *metapb.SwapDiskRequest) (*metapb.SwapProgress, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	hold, cancelHold := halfOf(ctx, swapHold)
	defer cancelHold()
	for {
		w, err := s.newSwap(ctx, in)
		if err != nil {
			return nil, err
		}
		p, err := w.advance(ctx)
		if err != nil || !proto.Equal(p, in.GetPrevious()) || !wait.Sleep(hold, swapPoll) {
			return p, err
		}
	}
}

func (s *diskAPI) newSwap(ctx context.Context, in *metapb.SwapDiskRequest) (*swap, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	old, stage := query.Disk(v, in.GetDisk()), in.GetPrevious().GetStage()
	w := &swap{s, in, old, v.Node(old.LastNode())}
	switch {
	case in.GetPath() != "" && (!filepath.IsAbs(in.GetPath()) || in.GetPath() != filepath.Clean(in.GetPath())):
		return nil, fmt.Errorf("%w: %.80q is not a clean, absolute path", block.ErrInvalid, in.GetPath())
	case old == nil:
		return nil, fmt.Errorf("%w: there is no disk %.80q: see `gabion disk list`", block.ErrNotFound, in.GetDisk())
	case w.node == nil:
		return nil, fmt.Errorf("%w: no node has disk %s any more: %s", block.ErrPrecondition, old.GetId(), remedy.OrphanedDisk(old.GetId()))
	case !old.GetRemoved() && (stage > metapb.SwapProgress_MOVING || stage == metapb.SwapProgress_MOVING && !old.GetDrained()):
		return nil, w.cancelled()
	}
	return w, metapb.ValidateDiskType(in.GetType())
}

func (w *swap) cancelled() error {
	return fmt.Errorf("%w: the replacement of disk %s was cancelled", block.ErrPrecondition, w.old.GetId())
}

func (w *swap) advance(ctx context.Context) (*metapb.SwapProgress, error) {
	if name, stage := w.node.GetName(), w.in.GetPrevious().GetStage(); !w.nodes.HeardRecently(name) {
		if stage == metapb.SwapProgress_STAGE_UNSPECIFIED {
			return nil, fmt.Errorf("%w: node %q is down: start its server first", block.ErrPrecondition, name)
		}
		return &metapb.SwapProgress{Stage: stage, Waiting: "node " + name + " is down"}, nil // the bay may not be hot-pluggable
	}
	if w.old.GetRemoved() {
		return w.takeSuccessor(ctx)
	}
	vacancy, err := w.checkSuccessor(ctx)
	if err != nil {
		return nil, err
	}
	// Only a disk that is in its successor's way leaves first.
	elsewhere := w.in.GetPath() != "" && !w.old.IsAt(w.in.GetPath())
	if vacancy != "" && (elsewhere || w.old.GetState() == metapb.Disk_FAILED && !w.old.GetLocation().GetManaged()) {
		return nil, fmt.Errorf("%w: node %q has no new disk yet: %s. Connect or mount it, and repeat the command", block.ErrPrecondition, w.node.GetName(), vacancy)
	}
	if moving, err := w.retire(ctx); moving != nil || err != nil {
		return moving, err
	}
	w.old = query.Disk(w.store.view(), w.old.GetId())
	return w.takeSuccessor(ctx)
}

// checkSuccessor returns why the new disk is not there yet, or "" if it can be added.
func (w *swap) checkSuccessor(ctx context.Context) (vacancy string, err error) {
	ctx, cancel := halfOf(ctx, checkTimeout)
	defer cancel()
	_, err = w.peers.askToChangeDisk(ctx, w.node, &metapb.ChangeDiskRequest{
		Change: &metapb.ChangeDiskRequest_CheckPath{CheckPath: w.in.GetPath()}, Overwrite: w.in.GetOverwrite(), OldDisk: w.old.GetId(),
	})
	if vacant := metapb.DetailOf(err, detail.Vacant); vacant != "" {
		return vacant, nil
	}
	if w.old.GetRemoved() && (errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrShutdown)) {
		return "node " + w.node.GetName() + " or the device is not responding", nil
	}
	return "", err
}

// retire removes the old disk, or returns the progress of the moves that must come first.
func (w *swap) retire(ctx context.Context) (*metapb.SwapProgress, error) {
	w.swapMu.Lock()
	defer w.swapMu.Unlock()
	v, id := w.store.view(), w.old.GetId()
	risk := redundancy.Without(v, query.Live, func(d *metapb.Disk) bool { return d.GetId() == id }, func(d *metapb.Disk) bool { return w.works(v, d) })
	switch {
	case w.works(v, w.old):
		if moving, err := w.evacuate(ctx, v, risk); moving != nil || err != nil {
			return moving, err
		}
	case risk.Last != nil:
		return nil, fmt.Errorf("%w: disk %s has the last in-sync replica of volume %q: %s",
			block.ErrInUse, id, risk.Last[0], remedy.NoReplica(v.VolumeByName(risk.Last[0]).GetId()))
	}
	if err := w.mayRemoveDisk(v, id); err != nil { // its stale replica may be all that remains
		return nil, err
	}
	return nil, w.commitRemoval(ctx, id, true)
}

// works reports whether the old disk may still work, or another one certainly does. A node that is
// about to stop may already have been cleared for erasure.
func (w *swap) works(v *metadata.View, d *metapb.Disk) bool {
	if d.GetId() == w.old.GetId() {
		return !w.nodes.Unreachable(v, d) && !w.nodes.Latest(d).Stalled()
	}
	stays := v.Node(d.GetNode()).GetDeparture().GetStage() == metapb.Departure_STAGE_UNSPECIFIED
	return w.nodes.Dependable(v, d) && (stays || !w.works(v, w.old)) // removing a failed disk takes no replica
}

// evacuate drains a working disk as far as other disks can take its data. It returns nil when the
// disk may leave.
func (w *swap) evacuate(ctx context.Context, v *metadata.View, risk redundancy.Risk) (*metapb.SwapProgress, error) {
	id, moving := w.old.GetId(), &metapb.SwapProgress{Stage: metapb.SwapProgress_MOVING}
	if moving.Waiting = w.objection(v, risk); moving.Waiting != "" && w.in.GetPrevious() == nil {
		return nil, fmt.Errorf("%w: disk %s cannot be spared: %s", block.ErrPrecondition, id, moving.Waiting)
	}
	if risk.Last == nil && risk.Second == nil && !v.Holds(id) {
		return nil, nil
	}
	if !w.old.GetDrained() {
		mark := &metapb.MarkDisks{Disks: []string{id}, Mark: metapb.MarkDisks_DRAINED}
		if _, err := w.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}}); err != nil {
			return nil, err
		}
		w.leader.Mover.Wake()
		return moving, nil
	}
	plan, _ := w.leader.Mover.CurrentPlan(v)
	for _, work := range slices.Concat(plan.Active, plan.Queued) {
		if work.From == id {
			moving.Moves, moving.Bytes = moving.Moves+1, moving.Bytes+work.Bytes
		}
	}
	// A plan without such a problem is older than the drain, or will empty the disk.
	stuck := slices.IndexFunc(plan.Blocked, func(p planner.Problem) bool {
		return p.Disk == id && p.Reason != metapb.Move_POLICY && (risk.Last == nil || slices.Contains(risk.Last, v.Volume(p.Volume).GetName()))
	})
	awaits := slices.IndexFunc(plan.Blocked, func(p planner.Problem) bool { return p.Disk == id && p.Awaits })
	switch {
	case moving.Waiting != "":
	case moving.Moves > 0 && v.Rebalance().GetPaused():
		moving.Waiting = pausedAdvice
	case moving.Moves > 0 || stuck < 0:
	case risk.Last != nil:
		moving.Waiting = plan.Blocked[stuck].Advice()
	case awaits >= 0:
		moving.Waiting = plan.Blocked[awaits].Advice()
	default:
		return nil, nil
	}
	return moving, nil
}

const pausedAdvice = "data must move first, but rebalancing is paused: run `gabion rebalance resume`"

// objection returns why a working disk must stay even if all possible moves finish, or "".
func (w *swap) objection(v *metadata.View, risk redundancy.Risk) string {
	replicated := slices.DeleteFunc(slices.Clone(risk.Last), func(name string) bool { return v.VolumeByName(name).Wanted().GetReplicas() == 1 })
	if degraded := slices.Concat(replicated, risk.Second); len(degraded) > 0 {
		return fmt.Sprintf("volume %s would lose a second replica, because another one is missing or out of sync, or its node is about to stop: see `gabion status`", text.Quote(degraded[0]))
	}
	needed, account := map[string]int64{}, w.space.Recent(v) // bytes by the type of disk
	for _, name := range risk.Last {
		vol, room := v.VolumeByName(name), int64(0)
		for _, d := range account.Disks() {
			if d.GetId() != w.old.GetId() && w.works(v, d) && !placement.Leaves(d) && placement.OfType(d, vol.Wanted()) && !v.Node(d.GetNode()).GetCordoned() {
				room += max(account.BesideMoves(d).Room(placement.HighWater), 0)
			}
		}
		diskType := vol.Wanted().GetDiskType()
		if !w.old.GetDrained() { // afterwards, data that is being copied would count twice
			needed[diskType] += w.nodes.Usage.Charged(vol.GetId(), w.old.GetId())
		}
		if needed[diskType] >= room {
			return fmt.Sprintf("it has the only replica of volume %s, and no other disk has room for that: add a disk, or free some space", text.Quote(name))
		}
	}
	if risk.Last != nil && v.Rebalance().GetPaused() {
		return pausedAdvice
	}
	return ""
}

// takeSuccessor has the node release the removed disk, and adds the new one if it has arrived.
func (w *swap) takeSuccessor(ctx context.Context) (p *metapb.SwapProgress, err error) {
	id := w.old.GetId()
	p = &metapb.SwapProgress{Stage: metapb.SwapProgress_RELEASED}
	if w.in.GetPrevious().GetStage() != p.Stage {
		closing, cancel := halfOf(ctx, closeTimeout)
		defer cancel()
		if _, err := w.peers.askToChangeDisk(closing, w.node, &metapb.ChangeDiskRequest{Change: &metapb.ChangeDiskRequest_RemoveDisk{RemoveDisk: id}}); err != nil {
			p.Stage = metapb.SwapProgress_CLOSING
		}
	}
	switch p.Waiting, err = w.checkSuccessor(ctx); {
	case err != nil:
		return nil, err
	case p.Waiting == "":
	case w.old.GetSwapping():
		return p, nil
	case w.in.GetPrevious() != nil:
		return nil, w.cancelled()
	default:
		return p, w.commitRemoval(ctx, id, true)
	}
	in := &metapb.AddDiskRequest{Path: w.in.GetPath(), Type: *cmp.Or(w.in.Type, &w.old.AssignedType), Overwrite: w.in.GetOverwrite()}
	added, err := w.addDisk(ctx, w.node, in, w.old)
	if err != nil {
		return nil, err
	}
	return &metapb.SwapProgress{Stage: metapb.SwapProgress_DONE, NewDisk: added}, nil
}

func (s *diskAPI) commitRemoval(ctx context.Context, disk string, swap bool) error {
	c := &metapb.RemoveDisk{DiskId: disk, Swap: swap}
	return s.proposeRemoval(ctx, &metapb.Command{Kind: &metapb.Command_RemoveDisk{RemoveDisk: c}}, disk)
}

// endSwaps ends the wait of the disk that a new one replaces, which may be nil, and of any other
// whose place it has taken.
func (s *diskAPI) endSwaps(ctx context.Context, added string, replaced *metapb.Disk) (err error) {
	v := s.store.view()
	successor := query.Disk(v, added)
	for _, d := range v.Disks() {
		if d.GetSwapping() && (d.GetId() == replaced.GetId() || successor.TookPlaceOf(d)) {
			err = errors.Join(err, s.commitRemoval(ctx, d.GetId(), false))
		}
	}
	return err
}
