package primary

import (
	"sync"

	"github.com/gabion-storage/gabion/internal/base/round"
	"github.com/gabion-storage/gabion/server/block"
)

// postings holds a lane's free completion records, and the completed IOs and syncs not yet
// reported to the core.
type postings struct {
	mu      sync.Mutex
	free    *posting
	arrived []*IO
	synced  []*laneSync
}

// posting is the block.Completion of one asynchronous IO. It can be reused right after Complete,
// even before Settle, because Settle uses only the lane.
type posting struct {
	lane *lane // never changes
	io   *IO
	next *posting
}

// roundPoster is a SyncPoster that may leave the sending to the end of a round, so that the
// requests of many volumes travel together.
type roundPoster interface {
	PostIn(in *round.Round, io *block.IO, c block.Completion)
	PostSyncIn(in *round.Round, g block.Generation, c block.Completion)
	PostThenSyncIn(in *round.Round, io *block.IO, written, synced block.Completion)
}

// joinsRound reports whether there is a round, and a replica can send in it.
func joinsRound(m Member, in *round.Round) (roundPoster, bool) {
	remote, ok := m.(roundPoster)
	return remote, ok && in != nil
}

// post sends an IO to a remote replica, with its early sync if possible.
func (l *lane) post(io *IO, in *round.Round) {
	chained := io.EarlySync && l.sync.chainTo(io)
	written := l.posting(io)
	switch remote, joins := joinsRound(io.Member, in); {
	case joins && chained:
		remote.PostThenSyncIn(in, &io.IO, written, &l.sync)
	case joins:
		remote.PostIn(in, &io.IO, written)
	case chained:
		io.Member.(SyncPoster).PostThenSync(&io.IO, written, &l.sync)
	default:
		io.Member.(Poster).Post(&io.IO, written)
	}
}

// tryPost queues an asynchronous IO on a local disk. If it returns false, it has done nothing.
func (l *lane) tryPost(io *IO) bool {
	p := l.posting(io)
	if io.Member.TryPost(&io.IO, p) {
		return true
	}
	l.posted.mu.Lock()
	defer l.posted.mu.Unlock()
	l.posted.put(p)
	return false
}

func (l *lane) posting(io *IO) *posting {
	q := l.posted
	q.mu.Lock()
	defer q.mu.Unlock()
	p := q.free
	if p == nil {
		p = &posting{lane: l}
	} else {
		q.free, p.next = p.next, nil
	}
	p.io = io
	return p
}

// put returns a posting to the free list; mu is held.
func (q *postings) put(p *posting) { p.io, p.next, q.free = nil, q.free, p }

// Complete implements block.Completion.
func (p *posting) Complete(err error) {
	q := p.lane.posted
	q.mu.Lock()
	defer q.mu.Unlock()
	p.io.Err = err
	q.arrived = append(q.arrived, p.io)
	q.put(p)
}

// Settle implements block.Completion.
func (p *posting) Settle() { p.lane.reportBatch() }

// reportBatch reports all completed IOs and syncs to the core in one batch.
func (l *lane) reportBatch() {
	v, q := l.v, l.posted
	s := v.scratchPool.Get().(*scratch)
	q.mu.Lock()
	s.finished = append(s.finished, q.arrived...)
	clear(q.arrived)
	s.synced = append(s.synced, q.synced...)
	q.arrived, q.synced = q.arrived[:0], q.synced[:0]
	q.mu.Unlock()
	if len(s.finished)+len(s.synced) > 0 {
		// Safe: close waits only after the last IO is reported, and a sync holds a count until it is.
		v.wg.Add(1)
		v.mu.Lock()
		v.pump(s)
		v.wg.Done()
	}
	v.scratchPool.Put(s)
}

var _ block.Completion = (*posting)(nil)
