package core

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file keeps the replicas' layout records up to date, and decides what waits for them.
// See server/primary/LAYOUT.md.

// StoreLayout calls Handle.StoreLayout. The result goes to LayoutStored.
type StoreLayout struct {
	Replica *Replica
	Layout  *block.Layout
}

func (StoreLayout) action() {}

// layouts numbers the changes of the volume's layout. All numbers in it are values of serial. No
// mutation is acknowledged before its replicas have stored the changes that it depends on.
type layouts struct {
	serial uint64        // of the present layout, from 1
	built  *block.Layout // the last one that was sent
	label  block.LayoutLabel

	committed uint64 // the last change by a command, or of the label
	removed   uint64 // the last change that may have taken data or a duty from a replica
	// Every write depends on the change everywhere, and on those in recent that name its extent groups.
	everywhere uint64
	recent     []layoutChange
	forgotten  uint64 // the last change that was dropped from recent
	behind     bool   // an in-sync replica may lack the change committed
}

// layoutChange is a change that concerns only some extent groups.
type layoutChange struct {
	serial    uint64
	groups    []block.GroupIndex
	allocates bool
}

// keptLayout is the state of one replica's record.
type keptLayout struct {
	call    call
	stored  uint64 // the last serial that it stored, or that it answered with having no record
	due     bool   // it was sealed, or had no room, since it last stored a record
	retryAt int    // tick before which a record that did not fit is not sent again
	intent  uint64 // the change that announced its MarkIn or MoveExtentGroup, or 0
}

const (
	recentLayoutChanges = 8
	layoutRetryTicks    = 25 // 5 s
)

func labelOf(v VolumeInfo) block.LayoutLabel {
	return block.LayoutLabel{Name: v.Name, Snapshot: v.Snapshot, Encrypted: v.Encrypted, Description: v.Description}
}

// change starts a new layout, on which no write depends yet.
func (l *layouts) change() {
	l.serial++
	l.committed, l.behind = l.serial, true
}

// changeAll starts a new layout on which every write depends.
func (l *layouts) changeAll() {
	l.change()
	l.everywhere, l.removed = l.serial, l.serial
}

// changeGroups starts a new layout on which the writes to some extent groups depend.
func (l *layouts) changeGroups(groups []block.GroupIndex, allocates bool) {
	if l.change(); !allocates {
		l.removed = l.serial
	}
	if len(l.recent) == recentLayoutChanges {
		l.forgotten = l.recent[0].serial
		l.recent = slices.Delete(l.recent, 0, 1)
	}
	l.recent = append(l.recent, layoutChange{l.serial, groups, allocates})
}

// apply counts a committed command.
func (l *layouts) apply(cmd Command) {
	switch cmd := cmd.(type) {
	case Takeover, MarkOut, ConfirmSize:
		l.changeAll()
	case MarkIn: // no write depends on it, because the replica was announced
		l.change()
	case CommitExtentGroups:
		groups := make([]block.GroupIndex, len(cmd.ExtentGroups))
		for i, r := range cmd.ExtentGroups {
			groups[i] = r.Index
		}
		l.changeGroups(groups, true)
	case MoveExtentGroup:
		l.changeGroups(cmd.ExtentGroups, false)
	case DropReplica:
		l.changeGroups(cmd.ExtentGroups, false)
	}
}

// relabel starts a new layout if the volume's label has changed.
func (l *layouts) relabel(v VolumeInfo) {
	if label := labelOf(v); label != l.label {
		l.label = label
		l.changeAll()
	}
}

// send sends the present layout to every sealed replica that lacks it, whether in or out.
func (l *layouts) send(c *Core) {
	for _, rep := range c.replicas {
		if joins := rep.commitPending && !rep.inSync(); joins != (rep.layout.intent > 0) {
			l.serial++
			if rep.layout.intent = 0; joins {
				rep.layout.intent = l.serial
			}
		}
	}
	l.behind = false
	for _, rep := range c.replicas {
		k := &rep.layout
		l.behind = l.behind || rep.inSync() && !rep.hasLayout(l.committed)
		wanted := k.stored < l.serial || k.due && c.ticks >= k.retryAt
		if !wanted || rep.host != nil || k.call.running || rep.state < replicaSealed || !c.takeover.committed {
			continue
		}
		if l.built == nil || l.built.Serial != l.serial {
			l.built = l.build(c)
		}
		c.startCall(rep, &k.call, StoreLayout{Replica: rep, Layout: l.built})
	}
}

func (l *layouts) build(c *Core) *block.Layout {
	record := &block.Layout{
		Volume: c.info.ID, Generation: c.generation, Serial: l.serial, Version: c.info.Version,
		CacheEpoch: c.info.CacheEpoch, Size: c.info.Size, LayoutLabel: l.label,
	}
	if to := c.migration.to; to != nil && to.layout.intent > 0 {
		groups := c.migration.batch.groups
		record.Target = block.LayoutTarget{Disk: to.Disk, First: groups[0], Last: groups[len(groups)-1]}
	}
	for _, rep := range c.replicas {
		if rep.host == nil && (rep.recorded || rep.Disk == record.Target.Disk) {
			record.Replicas = append(record.Replicas,
				block.LayoutReplica{Disk: rep.Disk, In: rep.inSync(), Resyncing: rep.layout.intent > 0, Admitted: rep.record.Admitted})
		}
	}
	// A new primary meets the replicas in another order, which must not renumber them in the record.
	slices.SortFunc(record.Replicas, func(a, b block.LayoutReplica) int { return a.Disk.Compare(b.Disk.UUID) })
	placements := make([][]block.DiskID, len(c.groups.sets))
	groups := 0
	for i, set := range c.groups.sets {
		groups += set.groups
		for _, rep := range set.replicas {
			if rep.host == nil {
				placements[i] = append(placements[i], rep.Disk)
			}
		}
	}
	record.ExtentGroups = make([]block.LayoutGroup, 0, groups)
	for r := range c.groups.all() {
		record.ExtentGroups = append(record.ExtentGroups, block.LayoutGroup{Index: r, Disks: placements[c.groups.at(r)-firstSet]})
	}
	return record
}

// LayoutStored takes the result of StoreLayout.
func (c *Core) LayoutStored(a StoreLayout, err error) {
	rep, k := a.Replica, &a.Replica.layout
	none := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrTooLarge) || errors.Is(err, block.ErrFormat)
	cause := err
	if none { // the replica can serve, because no proof relies on it
		err = nil
	}
	current := k.call.life == rep.life
	if c.answered(rep, &k.call, "store the layout record", err) {
		if none && k.retryAt == 0 {
			c.report("LayoutNotStored", rep.Disk, "disk %s has no current layout record, so `gabion rescue` could not prove the age of its data: %v", rep.Disk, cause)
		}
		if k.stored, k.due, k.retryAt = a.Layout.Serial, none, 0; none {
			k.retryAt = c.ticks + layoutRetryTicks
		}
	} else if current { // the next seal is followed by the same call
		rep.deferred = true
	}
	c.wake(opBlocked)
}

// What waits for a layout record. LAYOUT.md in server/primary says why each wait is needed.

// hasLayout reports whether a replica can no longer present a layout older than serial as current.
func (rep *Replica) hasLayout(serial uint64) bool { return rep.layout.stored >= serial }

// covers reports whether the replicas have stored the changes that a mutation depends on. Its
// own replicas must have all of them. The volume's other replicas must have its allocations too,
// unless they are unreachable or slow.
func (l *layouts) covers(c *Core, op *Op) bool {
	if !l.behind {
		return true
	}
	own, others := max(l.everywhere, l.forgotten), l.forgotten
	for _, change := range l.recent {
		if c.groups.touches(op, change.groups) {
			if own = max(own, change.serial); change.allocates {
				others = change.serial
			}
		}
	}
	for _, rep := range c.replicas {
		if rep.holdsData() && !rep.hasLayout(own) && c.groups.holdsPartOf(rep, op.Req.Offset, op.Req.Offset+op.Req.Length) ||
			rep.holdsData() && !rep.hasLayout(others) && rep.state == replicaLive && rep.layout.call.ticks < LateTicks {
			return false
		}
	}
	return true
}

// coversFlush reports whether every replica that a FLUSH syncs has the layout from when it
// arrived, and knows of each replica that it skips. Later allocations do not delay it.
func (l *layouts) coversFlush(c *Core, op *Op) bool {
	serial := max(op.layout, l.removed)
	return !l.behind || !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.holdsData() && !rep.hasLayout(serial) })
}

// coversClone reports whether every replica can derive a clone's record from its own.
func (l *layouts) coversClone(c *Core) bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool {
		k := &rep.layout
		return rep.holdsData() && (!rep.hasLayout(l.committed) || k.due && k.retryAt == 0)
	})
}

// knowsRemovals reports whether a replica's record shows what it no longer holds in sync. Only then
// may a resync or a cleanup change that data.
func (l *layouts) knowsRemovals(rep *Replica) bool { return rep.hasLayout(l.removed) }

// announced reports whether each extent group of a commit pending replica has an in-sync replica whose
// record says that it may be marked in.
func (l *layouts) announced(c *Core, rep *Replica) bool {
	return rep.layout.intent > 0 && c.groups.coveredElsewhere(rep, func(o *Replica) bool { return o.hasLayout(rep.layout.intent) })
}

// wakeIfLate lets mutations proceed without a slow replica that holds only other extent groups.
func (l *layouts) wakeIfLate(c *Core) {
	if slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.layout.call.ticks == LateTicks }) {
		c.wake(opBlocked)
	}
}

// lags reports whether requests are blocked while a replica lacks a layout record that
// the others have. A write that waits for the record has no I/O that could time out instead.
func (l *layouts) lags(c *Core, rep *Replica) bool {
	has := func(o *Replica) bool { return o.hasLayout(l.committed) }
	return c.blocked() > 0 && rep.holdsData() && !has(rep) &&
		c.groups.coveredElsewhere(rep, func(o *Replica) bool { return isComplete(o) && has(o) })
}
