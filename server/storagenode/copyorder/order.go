// Package copyorder makes a snapshot reach a disk after its source and the newer snapshots, so that
// only its differences are copied. See "The order of a family" in server/primary/PACING.md.
package copyorder

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	pollEvery = 2 * time.Millisecond
	// watchFor ends a watch that was not renewed, because its volume has closed.
	watchFor = time.Second
)

// Order creates the holds of one server, and wakes them. It is safe for concurrent use.
type Order struct {
	view  func() *metadata.View
	added chan struct{} // capacity 1: there is a watch

	mu      sync.Mutex
	watches map[*Hold]watch
}

// watch is the version of the volume that a hold waits for.
type watch struct {
	volume  block.VolumeID
	version uint64
	seenIn  uint64 // the index of the last state that had this version
	until   time.Time
}

// New returns an Order that reads the server's own copy of the metadata.
func New(view func() *metadata.View) *Order {
	return &Order{view: view, added: make(chan struct{}, 1), watches: map[*Hold]watch{}}
}

// Hold returns the hold for one resync or move of a snapshot to a disk, which is zero for a drop.
// Run calls wake when the volume that it waits for has changed.
func (o *Order) Hold(snapshot block.VolumeID, to block.DiskID, wake func()) *Hold {
	h := &Hold{order: o, snapshot: snapshot, wake: wake}
	if !to.IsZero() {
		h.disk = to.String()
	}
	return h
}

func (o *Order) watch(h *Hold, v *metadata.View, id block.VolumeID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.watches[h] = watch{id, v.Volume(id).GetVersion(), v.Index(), time.Now().Add(watchFor)}
	select {
	case o.added <- struct{}{}:
	default:
	}
}

// Run wakes holds until ctx ends. It polls while any waits, because the arrival of an extent group
// causes no event.
func (o *Order) Run(ctx context.Context) {
	for wait.SleepOr(ctx, time.Hour, o.added) {
		for more := true; more && wait.Sleep(ctx, pollEvery); {
			var due []*Hold
			due, more = o.endWatches()
			for _, h := range due {
				h.wake()
			}
		}
	}
}

// endWatches returns the holds whose volumes have changed, and whether others still wait.
func (o *Order) endWatches() (due []*Hold, more bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	v, now := o.view(), time.Now()
	for h, w := range o.watches {
		switch {
		case now.After(w.until):
			delete(o.watches, h)
		case w.seenIn == v.Index():
		case v.Volume(w.volume).GetVersion() != w.version:
			delete(o.watches, h)
			due = append(due, h)
		default:
			w.seenIn = v.Index()
			o.watches[h] = w
		}
	}
	return due, len(o.watches) > 0
}

const (
	// maxLag is how long a hold waits for the server's metadata to show its own copy.
	maxLag = 2 * time.Second
	// A relative gets minTimeout, and the time for its data at slowCopy bytes a second or at one of
	// rateShares parts of the rate limit.
	minTimeout = time.Minute
	slowCopy   = 64 << 20
	rateShares = 4
	// examineEach is how long a primary takes to get to the next snapshot of a damaged chain.
	examineEach = 200 * time.Millisecond
	// maxUpload is how long a resync waits for the deletion of a backup's snapshot.
	maxUpload = time.Hour
)

// Hold implements core.Hold. It is not safe for concurrent use.
type Hold struct {
	order    *Order
	snapshot block.VolumeID
	disk     string // empty for a drop
	wake     func()

	lagUntil    time.Duration
	uploadUntil time.Duration
	// newer is the later snapshots, the nearest first, and then the source. It is fixed at the start,
	// so that further snapshots cannot prolong the wait.
	newer []block.VolumeID
	// Until examinedAt, a snapshot may count as arrived only because its damage is not known yet.
	examinedAt time.Duration

	reviewAt time.Duration // 0 before the first review
	left     int           // the least work that a review found for newer
	stalls   int           // consecutive reviews without progress
	passes   bool          // it waits for no relative until the next review
}

// standing is the state of a volume's data on the disk.
type standing uint8

const (
	elsewhere standing = iota
	due                // it is to be copied there
	arrived
)

// standings returns the standing of any volume, for the data that a hold was asked about.
type standings func(block.VolumeID) standing

// HoldsResync reports whether the snapshot's resync of so many bytes must wait. It waits only for
// relatives that are earlier in one order, so waits form no cycle: the source, then the snapshots that
// the disk has, then those that it has missed. Within each kind, the newest is first.
func (h *Hold) HoldsResync(bytes int64, now time.Duration) bool {
	v := h.order.view()
	if bytes < min(v.Geometry().ExtentSize, v.Volume(h.snapshot).GetSize()) {
		return false
	}
	if h.uploadUntil = cmp.Or(h.uploadUntil, now+maxUpload); now < h.uploadUntil && v.AwaitsUpload(h.snapshot, h.disk) {
		return true
	}
	last, has := usableReplicas(v, h.snapshot) == 1, h.onDisk(v, h.snapshot)
	of := func(id block.VolumeID) standing {
		s := h.ofReplica(v, id)
		lessUrgent := last && usableReplicas(v, id) > 1
		if s == due && (lessUrgent || has && v.Volume(id).GetSnapshot() && !h.onDisk(v, id)) {
			return elsewhere
		}
		return s
	}
	if h.holds(v, now, bytes, of) {
		return true
	}
	if now >= h.examinedAt {
		return false
	}
	awaited := h.newer[len(h.newer)-1] // the source
	if of(awaited) != due {
		awaited = h.reference(v)
	}
	if of(awaited) != due {
		return false
	}
	h.order.watch(h, v, awaited)
	return true
}

// reference returns the nearest older snapshot that the disk has, if it has missed this one. Even if the
// reference is marked out, its resync is short.
func (h *Hold) reference(v *metadata.View) block.VolumeID {
	has := func(id block.VolumeID) bool { return h.onDisk(v, id) }
	if has(h.snapshot) {
		return block.VolumeID{}
	}
	l, _ := v.Lineage(h.snapshot)
	if i := slices.IndexFunc(l.Older, has); i >= 0 {
		return l.Older[i]
	}
	return block.VolumeID{}
}

// onDisk reports whether the disk has a replica of a volume that was in sync at some time.
func (h *Hold) onDisk(v *metadata.View, id block.VolumeID) bool {
	return slices.ContainsFunc(v.Replicas(id), func(m *metapb.Replica) bool { return m.GetDiskId() == h.disk && !m.Missed() })
}

// usableReplicas counts a volume's in-sync replicas whose disks and nodes are not known to be down.
func usableReplicas(v *metadata.View, id block.VolumeID) (count int) {
	for _, m := range v.Replicas(id) {
		uuid, _ := block.ParseUUID(m.GetDiskId())
		d := v.Disk(block.DiskID{UUID: uuid})
		up := d.GetState() != metapb.Disk_FAILED && !d.GetLost() && v.Outage(d.GetNode()) == nil
		if up && m.GetState() == metapb.Replica_IN && !m.GetRolledBack() {
			count++
		}
	}
	return count
}

// HoldsExtentGroup reports whether the move of one extent group must wait.
func (h *Hold) HoldsExtentGroup(group block.GroupIndex, now time.Duration) bool {
	v := h.order.view()
	return h.holds(v, now, block.ExtentsPerGroup*v.Geometry().ExtentSize, func(id block.VolumeID) standing {
		if slices.Contains(v.ExtentGroup(id, group).GetDisks(), h.disk) {
			return h.ofReplica(v, id)
		}
		if slices.Contains(h.arriving(v, id), uint32(group)) {
			return due
		}
		return elsewhere
	})
}

func (h *Hold) ofReplica(v *metadata.View, id block.VolumeID) standing {
	for _, m := range v.Replicas(id) {
		switch {
		case m.GetDiskId() != h.disk, v.Volume(id).GetSource().GetPending():
		case id != h.snapshot && v.AwaitsUpload(id, h.disk):
		case m.GetState() == metapb.Replica_IN:
			return arrived
		case !m.GetFull() && usableReplicas(v, id) > 0:
			return due
		}
	}
	return elsewhere
}

// arriving returns the extent groups that a volume has yet to move to the disk.
func (h *Hold) arriving(v *metadata.View, id block.VolumeID) []uint32 {
	if m := v.Move(id); m.GetToDisk() == h.disk && v.Moving(id) && usableReplicas(v, id) > 0 {
		return m.GetExtentGroups()
	}
	return nil
}

// holds decides about a copy of so many bytes.
func (h *Hold) holds(v *metadata.View, now time.Duration, bytes int64, of standings) bool {
	if h.newer == nil {
		if h.lagUntil = cmp.Or(h.lagUntil, now+maxLag); of(h.snapshot) != due && now < h.lagUntil {
			h.order.watch(h, v, h.snapshot)
			return true
		}
		l, newer := v.Lineage(h.snapshot)
		h.newer = append(newer, l.Source)
		h.examinedAt = now + minTimeout + time.Duration(len(newer))*examineEach
	}
	for nearest := range h.ahead(of) {
		if now >= h.reviewAt {
			h.review(v, of)
			h.reviewAt = now + timeout(v, bytes)
		}
		if h.passes {
			break
		}
		h.order.watch(h, v, nearest)
		return true
	}
	return false
}

// ahead yields the relatives that are due, from the nearest up to one that has arrived.
func (h *Hold) ahead(of standings) iter.Seq[block.VolumeID] {
	return func(yield func(block.VolumeID) bool) {
		for _, id := range h.newer {
			if s := of(id); s == arrived || s == due && !yield(id) {
				return
			}
		}
	}
}

// review decides whether to pass the relatives. Each one ahead gets a review's time, so only the
// first snapshot behind a stuck relative passes it, and the others follow that one.
func (h *Hold) review(v *metadata.View, of standings) {
	left := 0
	for _, id := range h.newer {
		if left += len(h.arriving(v, id)); h.ofReplica(v, id) == due {
			left++
		}
	}
	if h.stalls++; h.reviewAt == 0 || left < h.left {
		h.left, h.stalls = left, 0
	}
	h.passes = h.stalls >= len(slices.Collect(h.ahead(of)))
}

// timeout returns how long a relative may take for so many bytes.
func timeout(v *metadata.View, bytes int64) time.Duration {
	const longest = 7 * 24 * 60 * 60 // seconds
	rate := int64(slowCopy)
	if limit := v.Rebalance().GetRate(); limit > 0 {
		rate = min(rate, limit/rateShares+1)
	}
	return minTimeout + time.Duration(min(bytes/rate, longest))*time.Second
}
