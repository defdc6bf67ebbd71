package chain

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
)

// BlockSize is the unit of all ranges, in bytes.
const BlockSize = grid.Grain

// The chain's methods take the ranges of package grid.
type (
	Range  = grid.Range
	Ranges = grid.Ranges
)

var wholeVolume = Range{End: block.MaxVolumeSize}

func blockAt(off int64) Range { return Range{Off: off, End: off + BlockSize} }

// Blocks is consecutive blocks in memory. To read into Data, it must be aligned for direct I/O.
type Blocks struct {
	Off   int64
	Data  []byte
	Found []block.Inspected // one for each block, without its hash
}

// Range returns the blocks' range.
func (b Blocks) Range() Range { return Range{Off: b.Off, End: b.Off + int64(len(b.Data))} }

// Part returns some of the blocks, in the same memory.
func (b Blocks) Part(r Range) Blocks {
	at := r.Shift(-b.Off)
	return Blocks{r.Off, b.Data[at.Off:at.End], b.Found[at.Off/BlockSize : at.End/BlockSize]}
}

// At returns one block and its description.
func (b Blocks) At(off int64) ([]byte, *block.Inspected) {
	return b.Data[off-b.Off:][:BlockSize], &b.Found[(off-b.Off)/BlockSize]
}

// Clear makes all blocks zeros of one condition.
func (b Blocks) Clear(condition block.Condition) {
	clear(b.Data)
	for n := range b.Found {
		b.Found[n] = block.Inspected{Condition: condition}
	}
}

// equal reports whether a block is readable in both, with the same content.
func (b Blocks) equal(other Blocks, off int64) bool {
	p, found := b.At(off)
	q, otherFound := other.At(off)
	return found.Condition.Readable() && otherFound.Condition.Readable() && bytes.Equal(p, q)
}

func newPool(size int) *sync.Pool {
	return &sync.Pool{New: func() any {
		return &Blocks{Data: vfs.AlignedBuffer(size), Found: make([]block.Inspected, size/BlockSize)}
	}}
}

var buffers = newPool(block.MaxFill)

// NewBlocks returns memory of undefined content for at most block.MaxFill bytes.
func NewBlocks(r Range) (b Blocks, free func()) {
	whole := buffers.Get().(*Blocks)
	whole.Off = r.Off
	return whole.Part(r), func() { buffers.Put(whole) }
}

var zeros = sync.OnceValue(func() []byte { return vfs.AlignedBuffer(maxAhead) })

// ReadFile reads parts of a file in parallel. It describes each block as Unchecked, with its
// checksum, or as Unreadable if the rest of the device works.
func ReadFile(d Device, f vfs.File, parts []Blocks) error {
	reads, posted := inParallel(f, vfs.File.PostRead, parts)
	for n := 1; !posted && n < len(parts); n++ {
		f.StartRead(parts[n].Off, int64(len(parts[n].Data)))
	}
	for n, part := range parts {
		var err error
		if !reads[n].succeeded {
			_, err = f.ReadAt(part.Data, part.Off)
		}
		for r := range part.Range().Split(BlockSize) {
			if err := describe(d, f, part.Part(r), err != nil); err != nil {
				return err
			}
		}
	}
	return nil
}

// describe completes the read of one block.
func describe(d Device, f vfs.File, b Blocks, retry bool) (err error) {
	if retry {
		_, err = f.ReadAt(b.Data, b.Off)
	}
	if err == nil {
		b.Found[0] = block.Inspected{Condition: block.Unchecked, Sum: crc32c.Block(b.Data)}
		return nil
	}
	switch b.Clear(block.Unreadable); {
	case errors.Is(err, io.EOF):
		return nil
	case errors.Is(err, block.ErrIO):
		return d.ReadFailed(err)
	}
	return err
}

// transfer implements block.Completion.
type transfer struct {
	running   *sync.WaitGroup
	succeeded bool
}

func (t *transfer) Complete(err error) { t.succeeded = err == nil }
func (t *transfer) Settle()            { t.running.Done() }

// inParallel posts several transfers and waits for them. The caller must repeat those that have not
// succeeded. posted is false if the file took none.
func inParallel(f vfs.File, post func(vfs.File, []byte, int64, block.Completion) bool, parts []Blocks) (list []transfer, posted bool) {
	list = make([]transfer, len(parts))
	if len(parts) < 2 {
		return list, false
	}
	var running sync.WaitGroup
	running.Add(len(parts))
	for n, part := range parts {
		if list[n].running = &running; post(f, part.Data, part.Off, &list[n]) {
			posted = true
		} else {
			running.Done()
		}
	}
	f.Submit(true)
	running.Wait()
	return list, posted
}

// Damage is a set of blocks that need a repair.
type Damage struct {
	Ranges
	// Mismatch means that some were read but failed verification. A read error, unlike that, may pass.
	Mismatch bool
}

// add skips suspect blocks, which any crash leaves, and condemned ones, which a primary has reported.
func (d *Damage) add(r Range, c block.Condition) {
	if c == block.Uncovered || c == block.Corrupt || c == block.Unreadable {
		d.Add(r)
		d.Mismatch = d.Mismatch || c != block.Unreadable
	}
}

// DamageIn returns the damage among a set of blocks that were read.
func DamageIn(b Blocks, set Ranges) (d Damage) {
	for off := range set.Blocks {
		_, found := b.At(off)
		d.add(blockAt(off), found.Condition)
	}
	return d
}

// reportBad reports the bad ones among entries of the layer, for all snapshots that read through it.
func (l *Layer) reportBad(list entries) {
	var d, ofMask Damage
	for _, e := range list {
		if c := e.Found().Condition; !c.Readable() {
			d.add(e.Clip(wholeVolume), c)
			ofMask.add(e.Shift(-maskOffset).Clip(wholeVolume), c)
		}
	}
	if len(d.Ranges)+len(ofMask.Ranges) == 0 {
		return
	}
	l.report(ofMask)
	all := l.chain.current()
	for _, m := range all[:1+slices.IndexFunc(all, func(m member) bool { return m.Layer == l })] {
		if !m.deleted {
			m.report(d)
		}
	}
}

func (l *Layer) report(d Damage) {
	if damaged := l.chain.dir.Damaged; damaged != nil && len(d.Ranges) > 0 {
		damaged(l.Volume, d)
	}
}
