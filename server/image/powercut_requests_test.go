package image

import (
	"math/rand/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// This file has the operations of a world that can run concurrently.

func (w *world) run(id block.VolumeID, requests ...*request) {
	testkit.Check(w.t, w.driver.run(w.image(id), requests...))
}

func (w *world) write(id block.VolumeID, op block.Op, noHole bool, off, length int64) {
	w.run(id, w.vols[id].change(op, noHole, off, length))
}

func (m *model) change(op block.Op, noHole bool, off, length int64) *request {
	off, length = m.sums.widen(off, length)
	m.next++
	io := &block.IO{Generation: m.generation[0], Sequence: block.Sequence(m.next), Op: op, NoHole: noHole, Offset: off, Length: length}
	first, end, number := off/sectorSize, (off+length)/sectorSize, uint64(0)
	if op == block.OpWrite {
		number, io.Data = m.next, make([]byte, 0, length)
		for s := first; s < end; s++ {
			io.Data = append(io.Data, m.content(s, number)...)
		}
	}
	begin := func() {
		m.sums.begin(off, length)
		for s := first; s < end; s++ {
			m.sector(s).since = append(m.sector(s).since, number)
		}
	}
	return &request{io: io, begin: begin, acknowledged: func() { m.acknowledge(off, length) }}
}

// sync makes the writes durable that were acknowledged before it began.
func (w *world) sync(id block.VolumeID) {
	covered := map[*sectorModel]int{}
	for _, s := range w.vols[id].sectors {
		n := len(s.since)
		for n > 0 && s.since[n-1] != s.acked {
			n--
		}
		if n > 0 {
			covered[s] = n
		}
	}
	testkit.Check(w.t, w.image(id).Sync())
	for s, n := range covered {
		s.durable, s.since = s.since[n-1], s.since[n:]
	}
}

// clear clears dirty bits as an idle primary does. equal means that all replicas are in sync.
func (w *world) clear(id block.VolumeID, equal bool) {
	testkit.Check(w.t, w.flush(id, equal)())
	w.vols[id].sums.checkpoint(true)
}

// flush syncs, and returns the call that clears the dirty bits of the writes so far.
func (w *world) flush(id block.VolumeID, equal bool) func() error {
	w.sync(id)
	m := w.vols[id]
	for _, s := range m.sectors {
		s.flushed = s.durable
		if equal {
			s.equal = s.durable
		}
	}
	if equal {
		clear(m.whole)
	}
	last := block.Sequence(m.next)
	return func() error { return w.image(id).ClearDirtyBits(last, equal) }
}

// writeConcurrently runs several writes within a range of whole blocks, together with syncs,
// checkpoints and perhaps a clearing of dirty bits.
func (w *world) writeConcurrently(rng *rand.Rand, id block.VolumeID, off, length int64) {
	calls := []func() error{w.image(id).Checkpoint, func() error { w.sync(id); return nil }}
	if rng.IntN(3) == 0 {
		calls = append(calls, w.flush(id, rng.IntN(2) == 0))
	}
	var requests []*request
	for n := range int64(16) {
		at := 3 * n * grain % length
		requests = append(requests, w.vols[id].change(block.OpWrite, false, off+at, min(length-at, (1+rng.Int64N(2))*grain)))
		if rng.IntN(3) == 0 {
			requests = append(requests, &request{call: calls[rng.IntN(len(calls))]})
		}
	}
	w.run(id, requests...)
}
