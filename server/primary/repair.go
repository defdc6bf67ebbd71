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

// repairBuffers holds buffers of core.RepairStep bytes.
var repairBuffers = sync.Pool{New: func() any { return new([core.RepairStep]byte) }}

// contendedPiece is how much a steady stream copies at a time while clients are active. A client's
// write can queue behind a piece, on the link and in the target's file system.
const contendedPiece = 2 * block.DigestBlock

// equalise carries out an Equalise and reports its result.
func (v *volume) equalise(a Equalise) {
	began := time.Now()
	copied, of, err := v.repair(a)
	if a.Paced {
		v.m.streamTo(a.To.Disk, a.MayBeSlow).Done(a.Length-copied, restAfter(copied, time.Since(began)))
	}
	v.event(func(c *Core) { c.Equalised(a, copied, of, err) })
}

// repairSlot waits until one more repair may run between two disks.
func (m *Manager) repairSlot(from, to block.DiskID) (release func()) {
	pair, _ := m.pairs.LoadOrStore([2]block.DiskID{from, to}, make(chan struct{}, maxRepairSteps))
	slots := pair.(chan struct{})
	slots <- struct{}{}
	return func() { <-slots }
}

// repair compares a range of two replicas block by block and copies the blocks that differ. of is
// the replica that caused err.
func (v *volume) repair(a Equalise) (copied int64, of *Copy, err error) {
	piece := int64(core.RepairStep)
	if a.Paced && !a.MayBeSlow && v.m.streamTo(a.To.Disk, false).Contended() {
		piece = contendedPiece
	}
	for off, end := a.Offset, a.Offset+a.Length; off < end; off += piece {
		n, of, err := v.repairStep(a, off, min(piece, end-off))
		if copied += n; err != nil {
			return copied, of, err
		}
	}
	return copied, nil, nil
}

func (v *volume) repairStep(a Equalise, off, length int64) (copied int64, of *Copy, err error) {
	defer v.m.repairSlot(a.From.Disk, a.To.Disk)()
	// The target of a migration is empty, so a comparison would only read the source twice.
	if a.Migrates() && a.Resyncs() {
		if copied, of, err = v.fillRange(a, off, length); !errors.Is(err, block.ErrUnsupported) {
			return copied, of, err
		}
	}
	return v.copyDifferences(a, off, length)
}

// copyDifferences compares the checksums of one step's chunks, and copies those that differ.
func (v *volume) copyDifferences(a Equalise, off, length int64) (copied int64, of *Copy, err error) {
	blocks := int((length + block.DigestBlock - 1) / block.DigestBlock)
	var sums [2][core.RepairStep / block.DigestBlock]uint64
	seed := rand.Uint64()
	var wait errgroup.Group
	wait.Go(func() error {
		defer startStepTimer(a.To)()
		return a.To.Member.Digest(v.ctx, v.core.Generation(), seed, off, length, sums[1][:blocks])
	})
	stop := startStepTimer(a.From)
	err = a.From.Member.Digest(v.ctx, v.core.Generation(), seed, off, length, sums[0][:blocks])
	stop()
	targetErr := wait.Wait()
	if err != nil {
		return 0, a.From, err
	}
	// A range that the target cannot read is rewritten completely.
	unreadable := core.IsRangeError(targetErr)
	if targetErr != nil && !unreadable {
		return 0, a.To, targetErr
	}
	for i := 0; i < blocks; i++ {
		first := i
		for i < blocks && (unreadable || a.All || sums[0][i] != sums[1][i]) {
			i++
		}
		if i == first {
			continue
		}
		at := int64(first) * block.DigestBlock
		n, of, err := v.copyRange(a, off+at, min(int64(i)*block.DigestBlock, length)-at)
		if copied += n; err != nil {
			return copied, of, err
		}
	}
	return copied, nil, nil
}

// copyRange copies at most core.RepairStep bytes from a.From to a.To.
func (v *volume) copyRange(a Equalise, off, length int64) (copied int64, of *Copy, err error) {
	if a.Resyncs() && !a.Migrates() { // a migration has already tried to fill
		if copied, of, err = v.fillRange(a, off, length); !errors.Is(err, block.ErrUnsupported) {
			return copied, of, err
		}
	}
	return v.writeRange(a, off, length)
}

// writeRange copies with plain writes, which are safe on an in-sync replica and known to every
// server. Chunks of zeros become holes.
func (v *volume) writeRange(a Equalise, off, length int64) (copied int64, of *Copy, err error) {
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	defer repairBuffers.Put(buf)
	p := buf[:length]
	stop := startStepTimer(a.From)
	err = a.From.Member.Read(v.core.Generation(), p, off)
	if stop(); err != nil {
		return 0, a.From, err
	}
	defer startStepTimer(a.To)()
	for len(p) > 0 {
		n, zero := uniformPrefix(p)
		io := block.IO{Generation: v.core.Generation(), Sequence: a.Sequence, Op: block.OpWrite, Offset: off, Length: int64(n), Data: p[:n]}
		if zero {
			io.Op, io.Data = block.OpZero, nil
		} else {
			copied += int64(n)
		}
		if err := reserveAndWrite(a.To.Member, &io); err != nil {
			return copied, a.To, err
		}
		p, off = p[n:], off+int64(n)
	}
	return copied, nil, nil
}

// reserveAndWrite writes to one replica, after reserving the space that the write needs.
func reserveAndWrite(m Member, io *block.IO) error {
	if err := m.Reserve(io); err != nil {
		return err
	}
	return m.Write(io)
}

// uniformPrefix returns the length of the longest prefix of p whose blocks are either all zero or
// all non-zero.
func uniformPrefix(p []byte) (n int, zero bool) {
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

// readDirtyBits returns the union of several replicas' dirty bits. of is the replica that caused
// err.
func (v *volume) readDirtyBits(a ReadMarks) (all []block.ExtentMarks, of *Copy, err error) {
	for _, cp := range a.Of {
		list, err := cp.Member.Marks(v.ctx, v.core.Generation())
		if err != nil {
			return nil, cp, err
		}
		all = mergeDirtyBits(all, list)
	}
	return all, nil, nil
}

// mergeDirtyBits merges two lists that are sorted by extent.
func mergeDirtyBits(a, b []block.ExtentMarks) []block.ExtentMarks {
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

// stepTimeout limits one repair step on a remote replica, whose link may stay up while its disk
// hangs.
const stepTimeout = 10 * time.Second

// startStepTimer closes a remote replica's link unless stop is called within stepTimeout. Timing
// each replica separately attributes the error to the one that hangs.
func startStepTimer(cp *Copy) (stop func()) {
	p, remote := cp.Member.(Poster)
	if !remote {
		return func() {}
	}
	t := time.AfterFunc(stepTimeout, p.Close)
	return func() { t.Stop() }
}
