package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MinShared is the shortest stretch of a log that is worth a reflink, in bytes.
const MinShared = 32 << 10

// Stretch is blocks that are consecutive both in the volume and in one log.
type Stretch struct {
	Range
	Slot int64 // of the first block
	log  *log
}

// Stretches joins the Stored pieces of a sorted list.
func Stretches(list []Piece) (found []Stretch) {
	for _, p := range list {
		switch last := len(found) - 1; {
		case p.Kind != Stored:
		case last >= 0 && found[last].precedes(p):
			found[last].End = p.End
		default:
			found = append(found, Stretch{p.Range, p.slot, &p.layer.log})
		}
	}
	return found
}

func (s Stretch) precedes(p Piece) bool {
	return s.log == &p.layer.log && s.End == p.Off && s.Slot+s.Len() == p.slot
}

// Reflink shares the blocks with a file that has the volume's offsets, during their View.
func (s Stretch) Reflink(dst vfs.File) error {
	return s.log.use(func(f vfs.File) error { return dst.CloneRange(f, s.Slot, s.Off, s.Len()) })
}

// area returns the stretch's place in its log.
func (s Stretch) area() Range { return Range{Off: s.Slot, End: s.Slot + s.Len()} }

// stretches joins the Stored ones among some records of the layer.
func (l *Layer) stretches(list entries) []Stretch {
	var all pieces
	all.add(l, list)
	return Stretches(all)
}

// sharedAmong returns the ranges of those records whose blocks another file has too.
func (l *Layer) sharedAmong(list entries) (set Ranges, err error) {
	return sharedOf(l.stretches(list))
}

// sharedOf returns the parts of sorted stretches whose blocks another file has too.
func sharedOf(list []Stretch) (set Ranges, err error) {
	for _, s := range list {
		err := s.log.use(func(f vfs.File) error {
			shared, err := SharedIn(f, s.area())
			for _, r := range shared {
				set.Add(r.Shift(s.Off - s.Slot))
			}
			return err
		})
		if err != nil && !errors.Is(err, block.ErrNotFound) { // a lost log shares nothing
			return nil, err
		}
	}
	return set, nil
}

// SharedIn returns the parts of a file's range that are known to be shared with another file.
func SharedIn(f vfs.File, r Range) (set Ranges, err error) {
	states := make([]vfs.BlockState, r.Len()/BlockSize)
	if _, err = f.BlockStates(states, r.Off); errors.Is(err, block.ErrUnsupported) {
		return nil, nil
	}
	for n, state := range states {
		if state == vfs.Shared {
			set.Add(blockAt(r.Off + int64(n)*BlockSize))
		}
	}
	return set, err
}

// Where returns the ranges of those pieces of a sorted list that have one of the kinds.
func Where(list []Piece, kinds ...Kind) Ranges {
	return pieces(list).where(func(p Piece) bool { return slices.Contains(kinds, min(p.Kind, Lost)) })
}

// Open opens the log read-only, for the caller to close.
func (s Stretch) Open() (f vfs.File, err error) {
	err = s.log.dir.in(func(dir vfs.Dir) error {
		f, err = dir.Open(s.log.name, s.log.dir.LogFlags|vfs.ReadOnly)
		return err
	})
	return f, err
}

// Guess returns the snapshot's pieces in a range, or none. It waits for no edit, so they may be wrong.
func (l *Layer) Guess(r Range) []Piece {
	list := l.chain.current()
	at, err := list.position(l)
	if err != nil {
		return nil
	}
	found, _ := list[at:].content(Ranges{r})
	return found
}
