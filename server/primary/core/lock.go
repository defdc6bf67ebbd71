package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// rangeLock orders operations on overlapping ranges, at a granularity of block.LockGrain. Each
// waits for all earlier conflicting ones, so writes run in order of arrival and reads share.
//
// Every entry counts its remaining earlier conflicts. An entry no longer than a region is stored in
// the bucket of the region where it starts, so its conflicts are in at most three buckets or in the
// list of long entries. With few entries the buckets are nearly empty, and with thousands of
// scattered ones only a fraction is scanned. The zero value is ready to use.
type rangeLock struct {
	buckets [lockBuckets][]span
	long    []span // longer than a region
	order   int64  // of the last arrival; it counts up
	front   int64  // of the last promotion; it counts down
	entries int
	waiting int // entries with blockers; if 0, release scans nothing
}

const (
	lockBucketBits  = 6
	lockBuckets     = 1 << lockBucketBits // at most 64: visit keeps a set of them in a word
	lockRegionShift = 8                   // grains to regions: 1 MiB
	longBucket      = lockBuckets
)

type span struct {
	first, last int64 // grains, inclusive
	op          *Op
}

// lockEntry is an operation's part of the lock, embedded in Op.
type lockEntry struct {
	first, last int64
	order       int64
	blockers    int // remaining earlier conflicting entries
	bucket      int
	index       int // in its bucket
	exclusive   bool
	held        bool // in the lock, waiting or not
}

// acquire enqueues op for a non-empty range and reports whether the lock is granted at once.
func (l *rangeLock) acquire(op *Op, off, length int64, exclusive bool) bool {
	l.order++
	e := &op.lock
	*e = lockEntry{
		first: off / block.LockGrain, last: (off + length - 1) / block.LockGrain,
		order: l.order, exclusive: exclusive, held: true,
	}
	l.visit(e, func(o *lockEntry, _ *Op) { e.blockers++ })
	l.insert(op)
	if e.blockers > 0 {
		l.waiting++
	}
	return e.blockers == 0
}

// release removes op, whether it was granted or waiting, and appends the ops that this unblocks to
// granted.
func (l *rangeLock) release(op *Op, granted []*Op) []*Op {
	e := &op.lock
	l.remove(e)
	if e.blockers > 0 {
		l.waiting--
	}
	if l.waiting == 0 {
		return granted
	}
	l.visit(e, func(o *lockEntry, other *Op) {
		if o.order < e.order {
			return
		}
		if o.blockers--; o.blockers == 0 {
			l.waiting--
			granted = append(granted, other)
		}
	})
	return granted
}

// promote moves a waiting entry ahead of the earlier conflicting entries that yield, and reports
// whether it need not wait any more. An entry that does not yield must be one that does not wait.
// The order among all other entries is unchanged.
func (l *rangeLock) promote(op *Op, yields func(*Op) bool) bool {
	e := &op.lock
	was := e.order
	l.front--
	e.order = l.front
	l.visit(e, func(o *lockEntry, other *Op) {
		switch {
		case other == op || o.order > was:
		case yields(other):
			e.blockers--
			if o.blockers++; o.blockers == 1 {
				l.waiting++
			}
		default: // it is ahead of all its conflicts, and must stay ahead
			l.front--
			o.order = l.front
		}
	})
	if e.blockers == 0 {
		l.waiting--
	}
	return e.blockers == 0
}

// visit calls f for every entry that conflicts with e.
func (l *rangeLock) visit(e *lockEntry, f func(*lockEntry, *Op)) {
	scan := func(spans []span) {
		for i := range spans {
			if s := &spans[i]; s.first <= e.last && e.first <= s.last && (e.exclusive || s.op.lock.exclusive) {
				f(&s.op.lock, s.op)
			}
		}
	}
	if len(l.long) > 0 {
		scan(l.long)
	}
	from, to := e.first>>lockRegionShift-1, e.last>>lockRegionShift
	if to-from >= lockBuckets-1 {
		for i := range l.buckets {
			scan(l.buckets[i])
		}
		return
	}
	var seen uint64 // regions may share a bucket
	for region := from; region <= to; region++ {
		i := bucketOf(region)
		if seen&(1<<i) == 0 {
			seen |= 1 << i
			scan(l.buckets[i])
		}
	}
}

// changes reports whether an exclusive entry covers off, and how far, up to end, that answer holds.
func (l *rangeLock) changes(off, end int64) (changing bool, stop int64) {
	stop = end
	l.visit(&lockEntry{first: off / block.LockGrain, last: (end - 1) / block.LockGrain}, func(o *lockEntry, _ *Op) {
		from, to := o.first*block.LockGrain, min(end, (o.last+1)*block.LockGrain)
		switch {
		case from <= off && changing:
			stop = max(stop, to)
		case from <= off:
			changing, stop = true, to
		case !changing:
			stop = min(stop, from)
		}
	})
	return changing, stop
}

// bucketOf hashes a region, so that strides of a power of two spread over the buckets too.
func bucketOf(region int64) int {
	return int(uint64(region) * 0x9e3779b97f4a7c15 >> (64 - lockBucketBits))
}

func (l *rangeLock) insert(op *Op) {
	e := &op.lock
	e.bucket = bucketOf(e.first >> lockRegionShift)
	if e.last-e.first >= 1<<lockRegionShift {
		e.bucket = longBucket
	}
	b := l.bucket(e.bucket)
	l.entries++
	e.index = len(*b)
	*b = append(*b, span{e.first, e.last, op})
}

func (l *rangeLock) remove(e *lockEntry) {
	b := l.bucket(e.bucket)
	last := len(*b) - 1
	if e.index != last {
		(*b)[e.index] = (*b)[last]
		(*b)[e.index].op.lock.index = e.index
	}
	(*b)[last] = span{}
	*b = (*b)[:last]
	l.entries--
	e.held = false
}

func (l *rangeLock) bucket(i int) *[]span {
	if i == longBucket {
		return &l.long
	}
	return &l.buckets[i]
}

// some reports whether any op in the lock matches, waiting or not.
func (l *rangeLock) some(match func(*Op) bool) bool {
	holds := func(spans []span) bool { return slices.ContainsFunc(spans, func(s span) bool { return match(s.op) }) }
	return holds(l.long) || slices.ContainsFunc(l.buckets[:], holds)
}

// A parked op keeps its range for as long as a disk stays full or unreachable. The resync or
// migration that would end its wait needs that range too, so repairs overtake parked ops. Requests
// never overtake each other. See "Parked requests" in server/primary/DESIGN.md.

// parked reports whether ops of this state wait for something that may take long or never happen.
func (s opState) parked() bool { return s >= opBlocked && s <= opYielding }

// parked counts the parked ops.
func (c *Core) parked() int {
	return c.count[opBlocked] + c.count[opAllocating] + c.count[opSpace] + c.held()
}

// letRepairsOvertake lets repairs overtake if one has been queued, or an op has been parked.
func (c *Core) letRepairsOvertake() {
	if c.reorder && c.lists[opQueued].head != nil && (c.parked() > 0 || c.awaitsMemory()) {
		c.overtake()
	}
	c.reorder = false
}

// awaitsMemory reports whether a started read waits for its buffer, which is like being parked.
func (c *Core) awaitsMemory() bool {
	for op := c.lists[opRunning].head; op != nil; op = op.next {
		if op.unbuffered {
			return true
		}
	}
	return false
}

// overtake puts each queued repair ahead of the ops in its range that are not in flight.
func (c *Core) overtake() {
	var next *Op
	for op := c.lists[opQueued].head; op != nil; op = next {
		next = op.next
		granted := c.locks.promote(op, func(other *Op) bool {
			if other.active() {
				return false
			}
			op.repair.overtook = max(op.repair.overtook, overtookOp)
			if other.differs() {
				op.repair.overtook = overtookPartial
			}
			other.overtaken()
			return true
		})
		if granted {
			c.setState(op, opReady)
		}
	}
}

// active reports whether an op uses its range now. A repair that is about to counts as well, or two
// repairs would overtake each other without end.
func (op *Op) active() bool {
	switch op.state {
	case opRunning, opSyncing, opRepairing:
		return !op.unbuffered
	}
	return op.state == opReady && op.repair != nil && op.lock.blockers == 0
}

// differs reports whether the in-sync replicas may differ in an op's range until it has finished.
func (op *Op) differs() bool {
	return op.partial || op.repair != nil && !op.repair.kind.verifies() && op.repair.kind != kindResync
}

// overtaken turns a repair that was to complete a write back into that write. The repair ahead of
// it may spread the old content, so the write has to be done again before it is acknowledged.
func (op *Op) overtaken() {
	if op.repair != nil && op.Req != nil && op.repair.err == nil {
		op.repair, op.bad, op.partial = nil, nil, true
		op.window = wholeRange(op.Req.Offset, op.Req.Offset+op.Req.Length)
	}
}
