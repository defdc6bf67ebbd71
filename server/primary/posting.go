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

// roundPoster is a SyncPoster that can send requests together with those of other volumes.
type roundPoster interface {
	// PostIn is Post if synced is nil, PostSync if written is nil, and otherwise PostThenSync. It may
	// leave the sending to the end of the round, unless in is nil.
	PostIn(in *round.Round, io *block.IO, written, synced block.Completion)
}

// post sends an IO to a remote replica, with its early sync if possible.
func (l *lane) post(io *IO, in *round.Round) {
	var synced block.Completion
	if io.EarlySync && l.sync.chainTo(io) {
		synced = &l.sync
	}
	send(io.Member, in, &io.IO, l.posting(io), synced)
}

// send is PostIn for any remote Member.
func send(m Member, in *round.Round, io *block.IO, written, synced block.Completion) {
	switch remote, ok := m.(roundPoster); {
	case ok && in != nil:
		remote.PostIn(in, io, written, synced)
	case synced == nil:
		m.(Poster).Post(io, written)
	case written == nil:
		m.(SyncPoster).PostSync(io.Generation, synced)
	default:
		m.(SyncPoster).PostThenSync(io, written, synced)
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
