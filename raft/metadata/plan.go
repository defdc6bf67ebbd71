package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Limits on one PlanMoves command. A larger plan takes several commands.
const (
	MaxPlannedMoves        = 1024    // entries
	MaxPlannedExtentGroups = 1 << 18 // extent groups of all entries together
)

// planMoves stores the planner's orders. The planner saw an older state, so an entry that no longer
// applies is skipped. Only a malformed entry refuses the command.
func (d *draft) planMoves(c *metapb.PlanMoves) error {
	groups := 0
	for _, e := range c.Moves {
		groups += len(e.GetMove().GetExtentGroups())
	}
	if len(c.Moves) > MaxPlannedMoves || groups > MaxPlannedExtentGroups {
		return fmt.Errorf("%w: %d moves of %d extent groups in one command; at most %d and %d are allowed",
			block.ErrTooLarge, len(c.Moves), groups, MaxPlannedMoves, MaxPlannedExtentGroups)
	}
	for _, e := range c.Moves {
		id, err := parseVolume(e.GetVolumeId())
		if err != nil {
			return err
		}
		if err := validateMove(e.Move); err != nil {
			return fmt.Errorf("volume %s: %w", id, err)
		}
		if v, ok := d.volumes.Get(id); ok && !v.pending() && !v.closed() && (e.Version == 0 || e.Version == v.Version) {
			d.planMove(v, e.Move)
		}
	}
	return nil
}

func (d *draft) planMove(v *volume, planned *metapb.Move) {
	move := d.applicable(v, planned)
	if stale := planned != nil && move == nil; stale || proto.Equal(move, v.move) {
		return
	}
	next := v.changed()
	next.move = move
	d.store(next)
	if move == nil {
		d.emitMove(MoveCancelled, v, "was cancelled")
	} else {
		d.emitMove(MovePlanned, next, "was planned")
	}
}

// validateMove checks the form of a move, which may be nil.
func validateMove(m *metapb.Move) error {
	switch {
	case m == nil:
		return nil
	case m.FromDisk == m.ToDisk:
		return fmt.Errorf("%w: a move needs a source disk, a target disk, or two that differ", block.ErrInvalid)
	case m.Reason == metapb.Move_REASON_UNSPECIFIED || m.Bytes < 0:
		return fmt.Errorf("%w: a move needs a reason, and its size must not be negative", block.ErrInvalid)
	case len(m.ExtentGroups) == 0 || len(slices.Compact(slices.Sorted(slices.Values(m.ExtentGroups)))) != len(m.ExtentGroups):
		return fmt.Errorf("%w: a move must list at least one extent group, and each only once", block.ErrInvalid)
	}
	for _, text := range []string{m.FromDisk, m.ToDisk} {
		if _, err := parseDisk(text); err != nil && text != "" {
			return err
		}
	}
	return nil
}

// applicable returns a copy of a move with only the extent groups that it can still change, or nil
// if there are none.
func (v *View) applicable(vol *volume, m *metapb.Move) *metapb.Move {
	return withoutExtentGroups(m, func(index uint32) bool {
		next, ok := v.afterMove(vol, m, index)
		return !ok || m.ToDisk != "" && !v.aloneOnNode(next, v.number(m.ToDisk))
	})
}

// pruneMove removes from a volume's move those of the changed extent groups that it no longer
// applies to. The move ends with its last group.
func (d *draft) pruneMove(v *volume, changed ...uint32) {
	changed = slices.Sorted(slices.Values(changed))
	left := withoutExtentGroups(v.move, func(index uint32) bool {
		if _, found := slices.BinarySearch(changed, index); !found {
			return false
		}
		_, ok := d.afterMove(v, v.move, index)
		return !ok
	})
	if v.move != nil && left == nil {
		d.emitMove(MoveFinished, v, "has finished")
	}
	v.move = left
}

func withoutExtentGroups(m *metapb.Move, remove func(index uint32) bool) *metapb.Move {
	if m == nil {
		return nil
	}
	m = proto.CloneOf(m)
	if m.ExtentGroups = slices.DeleteFunc(m.ExtentGroups, remove); len(m.ExtentGroups) == 0 {
		return nil
	}
	return m
}

// afterMove returns the disks of an extent group once a move has changed it. ok is false if the
// move does not apply to the group as it is now.
func (v *View) afterMove(vol *volume, m *metapb.Move, index uint32) (next replicas, ok bool) {
	r, allocated := vol.extentGroups.Get(block.GroupIndex(index))
	from, to, wanted := v.number(m.FromDisk), v.number(m.ToDisk), int(vol.Wanted().Replicas)
	switch {
	case !allocated, m.FromDisk != "" && !r.has(from), m.ToDisk != "" && (to == 0 || r.has(to)):
		return r, false
	case to == 0:
		return r.without(from), r.count() > wanted
	case from == 0 && r.count() >= wanted:
		return r, false
	}
	r[slices.Index(r[:], from)] = to // an added replica takes the first empty position
	return r, true
}

// aloneOnNode reports whether a disk has a node, and no other disk of the extent group is on that node.
func (v *View) aloneOnNode(r replicas, disk diskNumber) bool {
	node := v.Disk(v.numbered[disk-1]).Node
	return node != "" && !slices.ContainsFunc(r[:r.count()], func(n diskNumber) bool {
		return n != disk && v.Disk(v.numbered[n-1]).Node == node
	})
}

// emitMove records what happened to a volume's move. The event also wakes the volume's primary.
func (d *draft) emitMove(kind string, v *volume, happened string) {
	m := v.move
	what := fmt.Sprintf("moving a replica of volume %q from disk %s to disk %s", v.Name, m.FromDisk, m.ToDisk)
	switch {
	case m.FromDisk == "":
		what = fmt.Sprintf("adding a replica of volume %q on disk %s", v.Name, m.ToDisk)
	case m.ToDisk == "":
		what = fmt.Sprintf("dropping the replica of volume %q on disk %s", v.Name, m.FromDisk)
	}
	d.emitVolume(kind, v, v.grant.GetNode(), "%s %s (%s)", what, happened, strings.ToLower(m.Reason.String()))
}

func (d *draft) setRebalance(c *metapb.SetRebalance) (*metapb.RebalanceSettings, error) {
	if c.GetRate() < 0 {
		return nil, fmt.Errorf("%w: the rate limit must be positive, or 0 for none, not %d", block.ErrInvalid, c.GetRate())
	}
	old := d.Rebalance()
	next := &metapb.RebalanceSettings{Paused: *cmp.Or(c.Paused, &old.Paused), Rate: *cmp.Or(c.Rate, &old.Rate)}
	if proto.Equal(old, next) {
		return old, nil
	}
	d.rebalance = next
	if next.Rate != old.Rate {
		limit := "is no longer limited"
		if next.Rate > 0 {
			limit = fmt.Sprintf("is limited to %d bytes per second", next.Rate)
		}
		d.emit(&metapb.Event{Type: RebalanceChanged}, "background copying %s", limit)
	}
	if next.Paused != old.Paused {
		d.emitPause(next.Paused)
	}
	return next, nil
}

// emitPause records a pause or its end, and wakes the primaries whose maps it changes.
func (d *draft) emitPause(paused bool) {
	kind, happened := MoveResumed, "was resumed"
	if paused {
		kind, happened = MovePaused, "was paused"
	}
	d.emit(&metapb.Event{Type: RebalanceChanged}, "rebalancing %s", happened)
	for v := range values(d.volumes) {
		if v.ordered() != nil && pausable(v.move) {
			d.emitMove(kind, v, happened)
		}
	}
}

func pausable(m *metapb.Move) bool { return m.GetReason() != metapb.Move_REBUILD && !m.GetUrgent() }

// ordered returns the volume's move. One that a pending clone inherited counts once it is ready.
func (v *volume) ordered() *metapb.Move {
	if v.pending() {
		return nil
	}
	return v.move
}

// activeMove returns the move that a volume's primary should carry out now, or nil.
func (v *View) activeMove(vol *volume) *metapb.Move {
	if v.rebalance.GetPaused() && pausable(vol.move) {
		return nil
	}
	return vol.ordered()
}

// Rebalance returns the operator's settings for background copying. It is never nil.
func (v *View) Rebalance() *metapb.RebalanceSettings {
	return cmp.Or(v.rebalance, &metapb.RebalanceSettings{})
}

// Move returns a volume's move, paused or not, or nil if it has none.
func (v *View) Move(id block.VolumeID) *metapb.Move { return v.lookup(id).ordered() }

// Moves yields all moves, paused or not, by volume id.
func (v *View) Moves() iter.Seq2[block.VolumeID, *metapb.Move] {
	return func(yield func(block.VolumeID, *metapb.Move) bool) {
		for id, vol := range entries(v.busy) {
			if m := vol.ordered(); m != nil && !yield(id, m) {
				return
			}
		}
	}
}

// NextPlacement returns an extent group as the volume's move will leave it, or nil unless a move
// that is not paused lists the group.
func (v *View) NextPlacement(id block.VolumeID, index block.GroupIndex) *metapb.ExtentGroup {
	vol := v.lookup(id)
	if !slices.Contains(v.activeMove(vol).GetExtentGroups(), uint32(index)) {
		return nil
	}
	next, _ := v.afterMove(vol, vol.move, uint32(index)) // a stored move applies to all its extent groups
	return v.extentGroup(index, next)
}
