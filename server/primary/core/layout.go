package core

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file keeps the replicas' layout records up to date. layout_wait.go decides what waits for
// them. See server/primary/LAYOUT.md.

// StoreLayout calls Handle.StoreLayout. The result goes to LayoutStored.
type StoreLayout struct {
	Copy   *Copy
	Layout *block.Layout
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
	runs      []block.RunIndex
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
func (l *layouts) changeRuns(runs []block.RunIndex, allocates bool) {
	if l.change(); !allocates {
		l.removed = l.serial
	}
	if len(l.recent) == recentLayoutChanges {
		l.forgotten = l.recent[0].serial
		l.recent = slices.Delete(l.recent, 0, 1)
	}
	l.recent = append(l.recent, layoutChange{l.serial, runs, allocates})
}

// apply counts a committed command.
func (l *layouts) apply(cmd Command) {
	switch cmd := cmd.(type) {
	case Takeover, Leave, ConfirmSize:
		l.changeAll()
	case Join: // no write depends on it, because the replica was announced
		l.change()
	case CommitRuns:
		runs := make([]block.RunIndex, len(cmd.Runs))
		for i, r := range cmd.Runs {
			runs[i] = r.Index
		}
		l.changeRuns(runs, true)
	case MoveRun:
		l.changeRuns([]block.RunIndex{cmd.Run.Index}, false)
	case DropReplica:
		l.changeRuns(cmd.Runs, false)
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
	for _, cp := range c.replicas {
		if joins := cp.commitPending && !cp.inSync(); joins != (cp.layout.intent > 0) {
			l.serial++
			if cp.layout.intent = 0; joins {
				cp.layout.intent = l.serial
			}
		}
	}
	l.behind = false
	for _, cp := range c.replicas {
		k := &cp.layout
		l.behind = l.behind || cp.inSync() && !cp.hasLayout(l.committed)
		wanted := k.stored < l.serial || k.due && c.ticks >= k.retryAt
		if !wanted || cp.host != nil || k.call.running || cp.state < replicaSealed || !c.takeover.committed {
			continue
		}
		if l.built == nil || l.built.Serial != l.serial {
			l.built = l.build(c)
		}
		k.call = call{running: true, life: cp.life}
		cp.busy++
		c.act(StoreLayout{Copy: cp, Layout: l.built})
	}
}

func (l *layouts) build(c *Core) *block.Layout {
	record := &block.Layout{
		Volume: c.info.ID, Generation: c.generation, Serial: l.serial, Version: c.info.Version,
		CacheEpoch: c.info.CacheEpoch, Size: c.info.Size, LayoutLabel: l.label,
	}
	if to := c.migration.to; to != nil && to.layout.intent > 0 {
		record.Target, record.TargetRun = to.Disk, c.migration.run.Index
	}
	for _, cp := range c.replicas {
		if cp.host == nil && (cp.recorded || cp.Disk == record.Target) {
			record.Members = append(record.Members,
				block.LayoutMember{Disk: cp.Disk, In: cp.inSync(), Joining: cp.layout.intent > 0, Admitted: cp.membership.Admitted})
		}
	}
	// A new primary meets the replicas in another order, which must not renumber them in the record.
	slices.SortFunc(record.Members, func(a, b block.LayoutMember) int { return a.Disk.Compare(b.Disk.UUID) })
	placements := make([][]block.DiskID, len(c.runs.sets))
	runs := 0
	for i, set := range c.runs.sets {
		runs += set.runs
		for _, cp := range set.replicas {
			if cp.host == nil {
				placements[i] = append(placements[i], cp.Disk)
			}
		}
	}
	record.Runs = make([]block.LayoutRun, 0, runs)
	for r := range c.runs.all() {
		record.Runs = append(record.Runs, block.LayoutRun{Index: r, Disks: placements[c.runs.at(r)-firstSet]})
	}
	return record
}

// LayoutStored takes the result of StoreLayout.
func (c *Core) LayoutStored(a StoreLayout, err error) {
	cp, k := a.Copy, &a.Copy.layout
	none := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrTooLarge) || errors.Is(err, block.ErrFormat)
	cause := err
	if none { // the replica can serve, because no proof relies on it
		err = nil
	}
	current := k.call.life == cp.life
	if c.answered(cp, &k.call, "store the layout record", err) {
		if none && k.retryAt == 0 {
			c.report("LayoutNotStored", cp.Disk, "disk %s has no current layout record, so `gabion rescue` could not prove the age of its data: %v", cp.Disk, cause)
		}
		if k.stored, k.due, k.retryAt = a.Layout.Serial, none, 0; none {
			k.retryAt = c.ticks + layoutRetryTicks
		}
	} else if current { // the next seal is followed by the same call
		cp.deferred = true
	}
	c.wake(opBlocked)
}
