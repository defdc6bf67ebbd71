package device

import (
	"sync/atomic"
	"time"
)

const (
	// maxSyncs is how many image files, and how many index files, a disk syncs at a time. Each sync
	// blocks a thread, and a thousand of them keep the Go scheduler from serving the network.
	maxSyncs = 16
	// maxPending is the backlog from which a disk begins no durable write. Each one blocks a worker
	// of the kernel, and other direct writes need those workers to complete.
	maxPending = 128
	// congestedAt is the number of running and queued syncs from which a disk has a backlog.
	congestedAt = 8
	// congestedFor is how long a completed sync proves that the disk works off its backlog.
	congestedFor = time.Second
	// longOperation is the age from which the pieces of an operation prove the same.
	longOperation = 500 * time.Millisecond
)

// syncQueue admits the syncs of one disk in order of arrival. Index files have slots of their own,
// so that a write never waits for its dirty bits behind the flushes of other volumes.
type syncQueue struct {
	data, index chan struct{}
	pending     atomic.Int64 // running or queued
	epoch       time.Time
	until       atomic.Int64 // end of the congestion, in nanoseconds since epoch; 0: none
}

func newSyncQueue() *syncQueue {
	return &syncQueue{data: make(chan struct{}, maxSyncs), index: make(chan struct{}, maxSyncs), epoch: time.Now()}
}

// SyncData calls the sync of a data or checksum file in its turn.
func (q *syncQueue) SyncData(sync func() error) error { return q.run(q.data, sync) }

// SyncIndex calls the sync of an index or of other metadata in its turn.
func (q *syncQueue) SyncIndex(sync func() error) error { return q.run(q.index, sync) }

// run calls sync when one of the slots is free.
func (q *syncQueue) run(slots chan struct{}, sync func() error) error {
	q.pending.Add(1)
	slots <- struct{}{}
	synced := false
	defer func() {
		<-slots
		q.EndSync(synced)
	}()
	err := sync()
	synced = err == nil
	return err
}

// BeginDurable reports whether a write may carry its own sync. If so, EndSync must follow. Such a write
// blocks no thread, so it needs no slot.
func (q *syncQueue) BeginDurable() bool {
	if q.pending.Add(1) > maxPending {
		q.pending.Add(-1)
		return false
	}
	return true
}

// EndSync removes a sync from the backlog.
func (q *syncQueue) EndSync(synced bool) {
	if backlog := q.pending.Add(-1) + 1; synced && backlog >= congestedAt {
		q.congest()
	}
}

func (q *syncQueue) congest() { q.until.Store(int64(time.Since(q.epoch) + congestedFor)) }

// Advanced records that an operation of many pieces, such as a trim, has completed one more. A
// short operation proves nothing, because the journal's buffers accept it while the device hangs.
func (q *syncQueue) Advanced(began time.Time) {
	if time.Since(began) >= longOperation {
		q.congest()
	}
}

// Congested reports whether the disk completed one of a backlog of syncs, or a piece of a long
// operation, within the last second. Such a disk is slow, not hung. Reads and writes prove nothing,
// because the page cache serves them while the device hangs.
func (q *syncQueue) Congested() bool {
	until := q.until.Load()
	if until == 0 {
		return false
	}
	if int64(time.Since(q.epoch)) < until {
		return true
	}
	return !q.until.CompareAndSwap(until, 0) && q.until.Load() != 0
}
