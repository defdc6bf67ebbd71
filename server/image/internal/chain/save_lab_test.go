package chain

import (
	"bytes"
	"encoding/binary"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const (
	labExtent    = 4 * block.MaxFill
	extentBlocks = labExtent / BlockSize
	baseName     = "base"
)

// saveLab is a chain with one snapshot and a direct log, in memory.
type saveLab struct {
	*Chain
	t        *testing.T
	mem      *vfstest.Mem
	base     labBase
	hook     vfstest.Hook // also sees the base's "read" and "seek"
	ops      []vfstest.Op
	advances int
}

func newSaveLab(t *testing.T, holes ...Range) *saveLab {
	l := &saveLab{t: t, mem: vfstest.NewMem(), hook: noFaults}
	l.base = labBase{holes: holes, hook: l.observe}
	l.Chain = New(l.config(vfstest.Inject(l.mem, l.observe)))
	l.Append(block.VolumeID{}, nil)
	testkit.Check(t, l.Commit(l.base))
	return l
}

func (l *saveLab) observe(op vfstest.Op) error {
	l.ops = append(l.ops, op)
	return l.hook(op)
}

func (l *saveLab) config(fs vfs.FS) Config {
	return Config{
		OpenDir: func() (vfs.Dir, error) { return fs.OpenDir("/") }, LogFlags: vfs.Direct, ExtentSize: labExtent,
		Device: labDevice{advances: &l.advances}, Cache: NewCache(), Log: slog.New(slog.DiscardHandler),
	}
}

func (l *saveLab) reopen(fs vfs.FS) *Chain {
	c := testkit.Must(Open(l.config(fs)))
	testkit.Check(l.t, c.Recover(labBase{holes: l.base.holes, hook: noFaults}))
	return c
}

// blockRange converts block numbers.
func blockRange(first, end int64) Range { return Range{Off: first * BlockSize, End: end * BlockSize} }

// save saves each range as a change of its own. Afterwards l.ops has the operations of that call.
func (l *saveLab) save(ranges ...Range) error {
	var changes []Change
	for _, r := range ranges {
		changes = append(changes, Change{Ranges: Ranges{r}})
	}
	l.ops = nil
	return l.Save(l.base, changes...)
}

// count returns the number and the bytes of the operations of one kind on some files.
func (l *saveLab) count(kind, suffix string) (n int, size int64) {
	for _, op := range l.ops {
		if op.Kind == kind && strings.HasSuffix(op.Name, suffix) {
			n, size = n+1, size+op.Length
		}
	}
	return n, size
}

// checkReleased checks the rule of saves: if a block of the base may change, the snapshot has it
// without the base, both now and after a power cut. It returns those blocks of the ranges.
func (l *saveLab) checkReleased(ranges ...Range) (released Ranges) {
	l.t.Helper()
	hook, ops := l.hook, l.ops
	defer func() { l.hook, l.ops = hook, ops }()
	l.hook = noFaults
	chains := map[string]*Chain{"now": l.Chain, "after a power cut": l.reopen(l.mem.Crash(0))}
	b, free := NewBlocks(blockAt(0))
	defer free()
	for _, whole := range ranges {
		for r := range whole.Split(BlockSize) {
			if b.Off = r.Off; !l.Saved(r) {
				continue
			}
			released.Add(r)
			for when, c := range chains {
				testkit.Check(l.t, c.Layers()[0].Read(NoBase{}, b, Ranges{r}))
				if b.Found[0].Condition != block.Good || !bytes.Equal(b.Data, l.base.content(r.Off)) {
					l.t.Fatalf("block %d may be overwritten, but the snapshot lacks it %s", r.Off/BlockSize, when)
				}
			}
		}
	}
	return released
}

// checkSaved is checkReleased for ranges in ascending order that must have been released.
func (l *saveLab) checkSaved(ranges ...Range) {
	l.t.Helper()
	if rest := Ranges(ranges).Without(l.checkReleased(ranges...)); len(rest) > 0 {
		l.t.Fatalf("not saved: %v", rest)
	}
}

type labDevice struct {
	healthyDevice
	advances *int
}

func (d labDevice) Advanced(began time.Time) {
	if !began.IsZero() {
		*d.advances++
	}
}

// labBase has different content in each block, except in its holes.
type labBase struct {
	NoBase
	holes   Ranges
	zeros   Ranges // allocated
	corrupt Ranges
	hook    vfstest.Hook
}

func (b labBase) content(off int64) []byte {
	p := make([]byte, BlockSize)
	if len(b.holes.Overlapping(blockAt(off)))+len(b.zeros.Overlapping(blockAt(off))) == 0 {
		binary.LittleEndian.PutUint64(p, uint64(off+1))
	}
	return p
}

func (b labBase) Read(parts []Blocks) error {
	for _, part := range parts {
		if err := b.hook(vfstest.Op{Kind: "read", Name: baseName, Offset: part.Off, Length: part.Range().Len()}); err != nil {
			return err
		}
		for r := range part.Range().Split(BlockSize) {
			p, found := part.At(r.Off)
			copy(p, b.content(r.Off))
			if *found = (block.Inspected{Sum: crc32c.Block(p)}); len(b.corrupt.Overlapping(r)) > 0 {
				p[100]++
				*found = block.Inspected{Condition: block.Corrupt, Sum: crc32c.Block(p), Expected: found.Sum, Expects: true}
			}
		}
	}
	return nil
}

func (b labBase) Probe(r Range) (Kind, int64, error) {
	if err := b.hook(vfstest.Op{Kind: "seek", Name: baseName, Offset: r.Off}); err != nil {
		return 0, 0, err
	}
	switch holes := b.holes.Overlapping(r); {
	case r.Len() <= 0:
		return 0, 0, block.ErrInvalid
	case len(holes) == 0:
		return Inherited, r.End, nil
	case holes[0].Off > r.Off:
		return Inherited, holes[0].Off, nil
	default:
		return Zeros, min(r.End, holes[0].End), nil
	}
}
