package sim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

// The range repair of the primary's I/O driver, modelled call by call.

// readMarks reads the replicas' dirty bits one after another and merges them.
func (v *volume) readMarks(a primary.ReadMarks, left []*primary.Copy, all map[block.ExtentIndex]uint64) {
	if len(left) == 0 {
		marks := make([]block.ExtentMarks, 0, len(all))
		v.dirty = 0
		for _, x := range slices.Sorted(maps.Keys(all)) {
			v.dirty += bits.OnesCount64(all[x])
			marks = append(marks, block.ExtentMarks{Extent: x, Regions: all[x]})
		}
		v.tracef("volume: %d extents are marked", len(marks))
		v.event(func(c *primary.Core) { c.Marked(a, marks, nil, nil) })
		return
	}
	if all == nil {
		all = map[block.ExtentIndex]uint64{}
	}
	cp, g := left[0], v.core.Generation()
	var marks []block.ExtentMarks
	m := cp.Member
	v.call(looks, m, func() (err error) {
		marks, err = m.Marks(context.Background(), g)
		return err
	}, func(err error) {
		if err != nil {
			v.event(func(c *primary.Core) { c.Marked(a, nil, cp, err) })
			return
		}
		for _, x := range marks {
			all[x.Extent] |= x.Regions
		}
		v.readMarks(a, left[1:], all)
	})
}

// equaliser compares a range on two replicas and copies the differences to the target.
type equaliser struct {
	*volume
	primary.Equalise
	from, to primary.Member
	moved    int64
}

// equaliseStep is the number of bytes compared at a time.
const equaliseStep = 4 * block.DigestBlock

func (e *equaliser) end(of *primary.Copy, err error) {
	e.tracef("volume: disk %d made equal to %d in [%d, +%d), %d bytes moved: %s",
		diskOf(e.to), diskOf(e.from), e.Offset, e.Length, e.moved, outcome(err))
	e.event(func(c *primary.Core) { c.Equalised(e.Equalise, e.moved, of, err) })
}

// step compares from off on.
func (e *equaliser) step(off int64) {
	length := min(equaliseStep, e.Offset+e.Length-off)
	if length <= 0 {
		e.end(nil, nil)
		return
	}
	if e.fills() && e.Migrates() { // the target is empty, so there is nothing to compare
		e.copyBlocks([]int64{off}, off+min(length, block.DigestBlock))
		return
	}
	blocks := (length + block.DigestBlock - 1) / block.DigestBlock
	seed, g := e.rand.Uint64(), e.core.Generation()
	var sums [2][]uint64
	var errs [2]error
	left := 2
	for i, m := range []primary.Member{e.from, e.to} {
		s := make([]uint64, blocks)
		e.call(looks, m, func() error { return m.Digest(context.Background(), g, seed, off, length, s) }, func(err error) {
			sums[i], errs[i] = s, err
			if left--; left == 0 {
				e.compared(off, length, sums, errs)
			}
		})
	}
}

func (e *equaliser) compared(off, length int64, sums [2][]uint64, errs [2]error) {
	// An unreadable target is overwritten.
	blind := errors.Is(errs[1], block.ErrIO) || errors.Is(errs[1], block.ErrCorrupt)
	switch {
	case errs[0] != nil:
		e.end(e.From, errs[0])
		return
	case errs[1] != nil && !blind:
		e.end(e.To, errs[1])
		return
	}
	var differ []int64
	for i := range sums[0] {
		if blind || e.All || sums[0][i] != sums[1][i] {
			differ = append(differ, off+int64(i)*block.DigestBlock)
		}
	}
	e.copyBlocks(differ, off+length)
}

// copyBlocks copies the blocks at these offsets, one after the other, and goes on from end.
func (e *equaliser) copyBlocks(at []int64, end int64) {
	if len(at) == 0 {
		e.step(end)
		return
	}
	off, g := at[0], e.core.Generation()
	p := make([]byte, min(block.DigestBlock, end-off))
	e.call(reads, e.from, func() error { return e.from.Read(g, p, off) }, func(err error) {
		if err != nil {
			e.end(e.From, err)
			return
		}
		store, written := e.write, int64(0)
		if e.fills() {
			store = e.fill
		}
		e.call(repairs, e.to, func() (err error) {
			if written, err = store(p, off); written > 0 || err != nil {
				e.tracef("disk %d: copy of [%d, +%d) seq %d: %s", diskOf(e.to), off, len(p), e.Sequence, outcome(err))
			}
			return err
		}, func(err error) {
			if err != nil {
				e.end(e.To, err)
				return
			}
			e.moved += written
			e.copyBlocks(at[1:], end)
		})
	})
}

// fills reports whether the target takes the data with Fill, which older servers lack.
func (e *equaliser) fills() bool {
	return e.Resyncs() && memberOf(e.to).disk.host.server.level >= metadata.LevelPlanner
}

// fill lets the target keep equal blocks and share those of relatives.
func (e *equaliser) fill(p []byte, off int64) (int64, error) {
	f := block.Fill{Generation: e.core.Generation(), Sequence: e.Sequence, Offset: off, Length: int64(len(p)), Dirty: e.All}
	if !isZero(p) {
		f.Data = p
	}
	written, err := memberOf(e.to).Fill(&f)
	return written.Bytes(), err
}

func (e *equaliser) write(p []byte, off int64) (int64, error) {
	io := block.IO{Generation: e.core.Generation(), Sequence: e.Sequence, Op: block.OpWrite, Offset: off, Length: int64(len(p)), Data: p}
	if isZero(p) {
		io.Op, io.Data = block.OpZero, nil
	}
	if err := e.to.Reserve(&io); err != nil {
		return 0, err
	}
	return io.Length, e.to.Write(&io)
}

func isZero(p []byte) bool { return bytes.Count(p, []byte{0}) == len(p) }

// takeTurn models pacing: now and then a step of a resync or migration waits before it locks its
// range.
func (v *volume) takeTurn(a primary.AskTurn) {
	v.count("step")
	var wait time.Duration
	if v.chance(5) {
		wait = v.between(0, 100*time.Millisecond)
	}
	v.later(wait, func() { v.event(func(c *primary.Core) { c.TurnCame(a, wait > 0) }) })
}
