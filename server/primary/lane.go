package primary

import (
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

// maxLaneWorkers bounds the goroutines that may block on one replica, and so the resources that a
// hung disk can tie up.
const maxLaneWorkers = 32

// lane runs the blocking I/O and the syncs of one replica. Its workers start on demand and exit
// when the queue is empty.
type lane struct {
	v    *volume
	cp   *Copy
	work func() // runWorker, bound once so that starting it does not allocate
	sync laneSync

	meters, diskMeters *replicaMeters // a guest shares its host's

	reserving sync.Mutex // held while a reservation waits for the disk

	mu      sync.Mutex
	queue   []*IO // pending from index head
	head    int
	workers int

	posted *postings // shared by guest and host, since a Member settles each batch only once
}

func newLane(v *volume, cp *Copy) *lane {
	l := &lane{v: v, cp: cp, posted: new(postings), meters: new(replicaMeters), diskMeters: v.m.meters.of(cp.Disk)}
	if host := cp.Host(); host != nil {
		l.posted, l.meters = host.Tag.(*lane).posted, host.Tag.(*lane).meters
	}
	l.work, l.sync.lane, l.sync.run = l.runWorker, l, l.sync.call
	return l
}

// put queues an IO for a worker. On a disk without non-blocking writes, all writes take this path.
func (l *lane) put(io *IO) {
	l.mu.Lock()
	if l.head > maxLaneWorkers && l.head > len(l.queue)/2 { // compact a queue that never empties
		n := copy(l.queue, l.queue[l.head:])
		clear(l.queue[n:])
		l.queue, l.head = l.queue[:n], 0
	}
	l.queue = append(l.queue, io)
	more := l.workers < maxLaneWorkers
	if more {
		l.workers++
		l.v.wg.Add(1)
	}
	l.mu.Unlock()
	if more {
		go l.work()
	}
}

// take returns the next IO. If it returns nil, the worker must exit.
func (l *lane) take() *IO {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.head == len(l.queue) {
		l.queue, l.head = l.queue[:0], 0
		l.workers--
		return nil
	}
	io := l.queue[l.head]
	l.queue[l.head] = nil
	l.head++
	return io
}

func (l *lane) runWorker() {
	defer l.v.wg.Done()
	s := l.v.scratchPool.Get().(*scratch)
	for io := l.take(); io != nil; io = l.take() {
		if io.Op == block.OpRead {
			io.Err = io.Member.Read(io.Generation, io.Data, io.Offset)
		} else {
			io.Err = io.Member.Write(&io.IO)
		}
		s.finished = append(s.finished, io)
		l.v.finish(s)
	}
	l.v.scratchPool.Put(s)
}
