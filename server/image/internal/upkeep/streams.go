package upkeep

import (
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
)

// This file writes zeros ahead of a growing log; see "Growing logs" in IO.md.

const (
	// streamCommits is how often a stream must grow within a piece, each time after a sync.
	streamCommits = 3
	// smallCommit is the longest write that counts for that, in bytes. Longer ones would write the piece
	// twice to save a few flushes.
	smallCommit = 64 << 10
	// maxRunways bounds the unused zeros of an image, in pieces.
	maxRunways = 8
)

// streams finds the logs among the writes to a thin image.
type streams struct {
	image *plain.Image

	mu         sync.Mutex
	candidates [32]stream       // by piece; a further piece replaces another
	runways    map[int64]runway // by the start of their piece
}

// stream is writes to one piece, of which each has continued the one before.
type stream struct {
	end     int64
	syncs   uint64 // the image's, at the last write
	commits int
}

// runway is the zeros ahead of a stream.
type runway struct {
	grid.Range
	idle bool // the stream has not grown since the last Rest
}

// follow notes a write, and has zeros written ahead of it if that is due. It does not block.
func (t *streams) follow(w *block.IO) {
	if w.Op != block.OpWrite || t.image.Preallocated.Load() {
		return
	}
	if ahead := t.note(grid.Range{Off: w.Offset, End: w.Offset + w.Length}); ahead.Len() > 0 {
		t.image.Disk.Spawn(func() { t.extend(ahead) })
	}
}

// note returns the runway that a write has earned, which is usually empty.
func (t *streams) note(w grid.Range) (ahead grid.Range) {
	i := t.image
	t.mu.Lock()
	defer t.mu.Unlock()
	if r, ok := t.runways[pieceStart(w.Off)]; ok && w.Off <= r.Off && r.Off < w.End {
		t.setRunway(pieceStart(w.Off), grid.Range{Off: grid.Up(w.End), End: r.End})
	}
	s, syncs := &t.candidates[(w.End-1)/pieceSize%int64(len(t.candidates))], i.Syncs.Load()
	switch {
	case w.Off > s.end || w.End < s.end:
		s.commits = 0
	case w.End > s.end && syncs != s.syncs && w.Len() <= smallCommit:
		_, has := t.runways[pieceStart(w.End-1)]
		if s.commits++; s.commits == streamCommits && !has && len(t.runways) < maxRunways {
			end := min(pieceStart(w.End-1)+pieceSize, i.Index.RangeOf(i.Index.ExtentAt(w.End-1)).End, i.Size())
			ahead = grid.Range{Off: grid.Up(w.End), End: end}
			t.setRunway(pieceStart(w.End-1), ahead)
		}
	}
	s.end, s.syncs = w.End, syncs
	return ahead
}

// setRunway replaces the runway of a piece, or removes it if the range is empty. Called with mu held.
func (t *streams) setRunway(piece int64, r grid.Range) {
	if t.runways[piece] = (runway{Range: r}); r.Len() <= 0 {
		delete(t.runways, piece)
	}
}

// forget removes a runway that has no zeros to free.
func (t *streams) forget(r grid.Range) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.runways, pieceStart(r.Off))
}

// extend writes zeros to the unwritten blocks of a runway. A failure costs only speed, unless it ends the
// disk's instance.
func (t *streams) extend(ahead grid.Range) {
	i := t.image
	_ = i.Do(func() error {
		m, err := i.Data.MapSpace(ahead)
		empty, space := m.Holes.Union(m.Unwritten), m.Holes.Size()
		fits := err == nil && len(empty) > 0 && i.Disk.Space.TakeBelow(space, fillmark.HighWater)
		if !fits || space == 0 {
			t.forget(ahead)
		}
		if !fits {
			return err
		}
		defer i.Disk.Space.Give(space, true)
		return t.exclusively(ahead, func() error {
			i.Entry.Written.Add(space)
			return rewrite(i, empty, zerosIn)
		})
	})
}

// exclusively calls change while no write runs in a range, unless the image has lost its extent.
func (t *streams) exclusively(r grid.Range, change func() error) error {
	x := t.image.Index
	return x.HoldExtents(func() error {
		if !x.Present(x.ExtentAt(r.Off)) {
			return nil
		}
		return x.WithoutWrites(r, change)
	})
}

// Rest frees the zeros of the streams that have not grown since the previous call, or of all streams.
func (t *streams) Rest(all bool) error {
	var stopped []grid.Range
	t.mu.Lock()
	for _, piece := range slices.Sorted(maps.Keys(t.runways)) {
		r := t.runways[piece]
		if t.runways[piece] = (runway{r.Range, true}); r.idle || all {
			stopped = append(stopped, r.Range)
		}
	}
	t.mu.Unlock()
	for _, r := range stopped {
		err := t.exclusively(r, func() error { return t.punchZeros(r) })
		if errors.Is(err, index.ErrBusy) {
			continue
		}
		if t.forget(r); err != nil {
			return err
		}
	}
	return nil
}

// punchZeros frees the blocks of a range that read as zeros. It leaves a range that it cannot read.
func (t *streams) punchZeros(r grid.Range) error {
	i := t.image
	buf := i.Disk.Buffers.Get()
	defer i.Disk.Buffers.Put(buf)
	if i.Preallocated.Load() || i.ReadRaw((*buf)[:r.Len()], r.Off) != nil {
		return nil
	}
	for _, zeros := range zerosIn((*buf)[:r.Len()], r.Off) {
		if err := i.Data.Trim(zeros.Off, zeros.Len()); errors.Is(err, block.ErrIO) {
			return i.Disk.FailUnlessFull(err)
		}
	}
	return nil
}
