package plain

import (
	"sync"

	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// saveQueue holds the posted writes of a base that wait for their old blocks to be saved. One
// goroutine saves them in batches, and then starts them.
type saveQueue struct {
	mu      sync.Mutex
	waiting []*posted
	running bool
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
	if len(q.waiting) > 0 && !q.running {
		q.running = true
		i.Disk.Spawn(func() {
			for batch := q.take(); len(batch) > 0; batch = q.take() {
				i.saveAndWrite(batch)
			}
		})
	}
}

// take empties the queue. After an empty result, the caller must stop.
func (q *saveQueue) take() (batch []*posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	batch, q.waiting, q.running = q.waiting, nil, len(q.waiting) > 0
	return batch
}

// saveAndWrite leaves any write that cannot start to the blocking path, which reports the cause.
func (i *Image) saveAndWrite(batch []*posted) {
	changes := make([]index.Change, len(batch))
	for n, p := range batch {
		changes[n] = p.op.access.Change()
	}
	err := i.snapshots.SaveBatch(changes)
	for _, p := range batch {
		if err != nil || !p.write() {
			i.Leave()
			i.repeat(p.op.io, p.done)
			p.free()
		}
	}
	i.Submit(true)
}
