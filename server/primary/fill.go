package primary

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// Filler is a Member that keeps copied data thin. Behind a link to an older server, its methods
// return ErrUnsupported.
type Filler interface {
	// Fill executes f and returns the blocks that it had to write. It takes its own space credit,
	// is durable after the next Sync, and returns the errors of Write.
	Fill(f *block.Fill) (written block.BlockSet, err error)
	// IsHole reports whether a range has no allocated data. It returns the errors of Read.
	IsHole(g block.Generation, off, length int64) (bool, error)
}

// fillRange copies at most core.RepairStep bytes to a target that is not in sync. Blocks that the
// target shares with a related volume do not count as copied. After ErrUnsupported, the caller must
// use plain writes.
func (v *volume) fillRange(a Equalise, off, length int64) (copied int64, of *Copy, err error) {
	target, ok := a.To.Member.(Filler)
	if !ok {
		return 0, a.To, block.ErrUnsupported
	}
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	defer repairBuffers.Put(buf)
	f := block.Fill{Generation: v.core.Generation(), Sequence: a.Sequence, Offset: off, Length: length, Dirty: a.All}
	if f.Data, err = v.readUnlessHole(a.From, buf[:length], off); err != nil {
		return 0, a.From, err
	}
	defer startStepTimer(a.To)()
	written, err := target.Fill(&f)
	if err != nil {
		return 0, a.To, err
	}
	return written.Bytes(), nil, nil
}

// readUnlessHole reads into p and returns it, or returns nil if the whole range is a hole.
func (v *volume) readUnlessHole(from *Copy, p []byte, off int64) ([]byte, error) {
	defer startStepTimer(from)()
	if source, ok := from.Member.(Filler); ok {
		hole, err := source.IsHole(v.core.Generation(), off, int64(len(p)))
		if hole || err != nil && !errors.Is(err, block.ErrUnsupported) {
			return nil, err
		}
	}
	return p, from.Member.Read(v.core.Generation(), p, off)
}
