package plain

import (
	"sync"

	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// saveQueue holds the posted writes of a base that wait for their old blocks to be saved. At most
// one goroutine collects them, and one saves them in batches. The collector reads their blocks
// while a batch is being saved, and otherwise becomes the saver. Neither waits for the other.
type saveQueue struct {
	mu         sync.Mutex
	waiting    []*posted // for the collector
	ready      []*posted // for the saver; empty unless saving or collecting is set
	collecting bool
	saving     bool
}

// put queues a write; start must follow.
func (q *saveQueue) put(p *posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = append(q.waiting, p)
}

func (q *saveQueue) start(i *Image) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) > 0 && !q.collecting {
		q.collecting = true
		i.Disk.Spawn(i.collectSaves)
	}
}

// collect passes on the writes whose blocks were read. It returns those to read next, or else a
// batch that the caller must save. In the second case, or without either, it is no longer the
// collector.
func (q *saveQueue) collect(read []*posted) (unread, batch []*posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ready = append(q.ready, read...)
	if unread, q.waiting = q.waiting, nil; !q.saving {
		unread, batch = nil, append(q.ready, unread...)
		q.ready, q.saving = nil, true
	}
	q.collecting = len(unread) > 0
	return unread, batch
}

// take returns the next batch. After an empty one, the caller is no longer the saver.
func (q *saveQueue) take() (batch []*posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	batch, q.ready, q.saving = q.ready, nil, len(q.ready) > 0
	return batch
}

func (i *Image) collectSaves() {
	unread, batch := i.saves.collect(nil)
	for len(unread) > 0 {
		i.snapshots.ReadEarly(changesOf(unread))
		unread, batch = i.saves.collect(unread)
	}
	for len(batch) > 0 {
		i.saveAndPost(batch)
		batch = i.saves.take()
		i.Submit(len(batch) == 0) // no save may wait for these transfers
	}
}

// saveAndPost leaves any write that cannot start to the blocking path, which reports the cause.
func (i *Image) saveAndPost(batch []*posted) {
	err := i.snapshots.SaveBatch(changesOf(batch))
	for _, p := range batch {
		if err != nil || !p.write() {
			i.Leave()
			i.repeat(p.op.io, p.done)
			p.free()
		}
	}
}

func changesOf(writes []*posted) []index.Change {
	changes := make([]index.Change, len(writes))
	for n, p := range writes {
		changes[n] = p.op.access.Change()
	}
	return changes
}
