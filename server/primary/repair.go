package primary

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// stretches are buffers of equaliseStep bytes.
var stretches = sync.Pool{New: func() any { return new([core.RepairStep]byte) }}

// equalise compares a range of two copies block by block, and writes to one what
// the other has where they differ. of is the copy that err comes from.
func (v *volume) equalise(a Equalise) (moved int64, of *Copy, err error) {
	for off, end := a.Offset, a.Offset+a.Length; off < end; off += core.RepairStep {
		n, of, err := v.repairStep(a, off, min(core.RepairStep, end-off))
		if moved += n; err != nil {
			return moved, of, err
		}
	}
	return moved, nil, nil
}

func (v *volume) repairStep(a Equalise, off, length int64) (moved int64, of *Copy, err error) {
	slots, _ := v.m.pairs.LoadOrStore([2]block.DiskID{a.From.Disk, a.To.Disk}, make(chan struct{}, maxCompared))
	slots.(chan struct{}) <- struct{}{}
	defer func() { <-slots.(chan struct{}) }()
	blocks := int((length + block.DigestBlock - 1) / block.DigestBlock)
	var sums [2][core.RepairStep / block.DigestBlock]uint64
	seed := rand.Uint64()
	var wait errgroup.Group
	wait.Go(func() error {
		defer timed(a.To)()
		return a.To.Member.Digest(v.ctx, v.core.Generation(), seed, off, length, sums[1][:blocks])
	})
	stop := timed(a.From)
	err = a.From.Member.Digest(v.ctx, v.core.Generation(), seed, off, length, sums[0][:blocks])
	stop()
	unread := wait.Wait()
	if err != nil {
		return 0, a.From, err
	}
	blind := errors.Is(unread, block.ErrIO) || errors.Is(unread, block.ErrCorrupt) // it is written anew
	if unread != nil && !blind {
		return 0, a.To, unread
	}
	for i := 0; i < blocks; i++ {
		first := i
		for i < blocks && (blind || a.All || sums[0][i] != sums[1][i]) {
			i++
		}
		if i == first {
			continue
		}
		at := int64(first) * block.DigestBlock
		n, of, err := v.copyRange(a, off+at, min(int64(i)*block.DigestBlock, length)-at)
		if moved += n; err != nil {
			return moved, of, err
		}
	}
	return moved, nil, nil
}

// copyRange gives To what From has in a range of at most equaliseStep bytes. Blocks of zeros become holes.
func (v *volume) copyRange(a Equalise, off, length int64) (moved int64, of *Copy, err error) {
	buf := stretches.Get().(*[core.RepairStep]byte)
	defer stretches.Put(buf)
	p := buf[:length]
	stop := timed(a.From)
	err = a.From.Member.Read(v.core.Generation(), p, off)
	if stop(); err != nil {
		return 0, a.From, err
	}
	defer timed(a.To)()
	for len(p) > 0 {
		n, zero := alike(p)
		io := block.IO{Generation: v.core.Generation(), Sequence: a.Sequence, Op: block.OpWrite, Offset: off, Length: int64(n), Data: p[:n]}
		if zero {
			io.Op, io.Data = block.OpZero, nil
		} else {
			moved += int64(n)
		}
		err := a.To.Member.Reserve(&io)
		if err == nil {
			err = a.To.Member.Write(&io)
		}
		if err != nil {
			return moved, a.To, err
		}
		p, off = p[n:], off+int64(n)
	}
	return moved, nil, nil
}

// alike is how many bytes at the beginning of p, in whole blocks, are all zeros or in blocks that are not.
func alike(p []byte) (n int, zero bool) {
	for n < len(p) {
		next := min(n+block.DigestBlock, len(p))
		z := isZero(p[n:next])
		if n > 0 && z != zero {
			break
		}
		n, zero = next, z
	}
	return n, zero
}

var zeros [block.DigestBlock]byte

func isZero(p []byte) bool { return bytes.Equal(p, zeros[:len(p)]) }

// marks unites the marks of copies. of is the copy that err comes from.
func (v *volume) marks(a ReadMarks) (all []block.ExtentMarks, of *Copy, err error) {
	for _, cp := range a.Of {
		list, err := cp.Member.Marks(v.ctx, v.core.Generation())
		if err != nil {
			return nil, cp, err
		}
		all = unite(all, list)
	}
	return all, nil, nil
}

// unite merges two lists in order of extent.
func unite(a, b []block.ExtentMarks) []block.ExtentMarks {
	if len(a) == 0 {
		return b
	}
	out := make([]block.ExtentMarks, 0, len(a)+len(b))
	for len(a) > 0 && len(b) > 0 {
		switch {
		case a[0].Extent < b[0].Extent:
			out, a = append(out, a[0]), a[1:]
		case a[0].Extent > b[0].Extent:
			out, b = append(out, b[0]), b[1:]
		default:
			out = append(out, block.ExtentMarks{Extent: a[0].Extent, Regions: a[0].Regions | b[0].Regions})
			a, b = a[1:], b[1:]
		}
	}
	return append(append(out, a...), b...)
}

// stepTime is what a copy elsewhere may take for one step: its link may live while its disk hangs.
const stepTime = 10 * time.Second

// timed ends the link to a copy that has not answered after stepTime, so that the error says which of the two it was.
func timed(cp *Copy) (stop func()) {
	p, far := cp.Member.(Poster)
	if !far {
		return func() {}
	}
	t := time.AfterFunc(stepTime, p.Close)
	return func() { t.Stop() }
}
