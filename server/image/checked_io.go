package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has the blocking reads that verify checksums, and the writes that update them.

// readChecked reads and verifies a range. It reads a partial block whole.
func (i *Image) readChecked(p []byte, off int64) error {
	for len(p) > 0 {
		n := int(grid.Down(int64(len(p))))
		var err error
		if off%grid.Grain == 0 && n > 0 {
			err = i.readBlocks(p[:n], off)
		} else {
			buf := smallBuffer()
			err = i.readBlocks((*buf)[:grid.Grain], grid.Down(off))
			n = copy(p, (*buf)[off%grid.Grain:grid.Grain])
			freeSmall(buf)
		}
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (i *Image) readBlocks(p []byte, off int64) error {
	i.sums.prefetch(off, int64(len(p)))
	if err := i.readRaw(p, off); err != nil {
		return err
	}
	if err := i.sums.verify(p, off); err != nil {
		return i.errorAt("read", off, int64(len(p)), err)
	}
	return nil
}

// writeChecked executes a prepared write and updates its checksums. It returns the condemned blocks
// that it has overwritten.
func (i *Image) writeChecked(a *access, w *block.IO) (healed []int64, err error) {
	off, end := w.Offset, w.Offset+w.Length
	if w.Op == block.OpWrite && a.summed {
		i.sums.prefetch(off, w.Length)
	}
	var edges [2]entry
	partial := [2]bool{off%grid.Grain != 0, end%grid.Grain != 0 && (grid.Down(end) > off || off%grid.Grain == 0)}
	at := [2]int64{grid.Down(off), grid.Down(end)}
	for n := range edges {
		if partial[n] && i.sums.on() {
			if edges[n], err = i.merged(w, at[n]); err != nil {
				return nil, err
			}
		}
	}
	// Zeros in a page that describes only zeros change nothing.
	return i.change(a, !hasData(w), func() error { return i.execute(a, w) }, func(p *cachedPage) {
		if from, to := grid.Up(off), grid.Down(end); from < to && w.Op == block.OpWrite {
			p.record(w.Data[from-off:to-off], from)
		} else if from < to {
			p.entries(from, to, func(at int64, _ entry) { p.put(at, entry{}) })
		}
		for n, e := range edges {
			if partial[n] {
				p.entries(at[n], at[n]+grid.Grain, func(at int64, _ entry) { p.put(at, e) })
			}
		}
	})
}

// merged returns the entry that a block will have after w has changed a part of it. ErrCorrupt: the
// rest of the block is bad.
func (i *Image) merged(w *block.IO, off int64) (e entry, err error) {
	buf := smallBuffer()
	defer freeSmall(buf)
	content := (*buf)[:grid.Grain]
	if err := i.readBlock(content, off); err != nil {
		return e, i.writeFailed(w, err)
	}
	var found block.Condition
	err = i.sums.each(off, off+grid.Grain, false, func(p *cachedPage) error {
		p.withSums(content, off, func(at int64, sum uint32) bool {
			found = p.classify(at, sum)
			return true
		})
		return nil
	})
	if err != nil {
		return e, i.disk.failUnlessFull(err)
	}
	from, to := max(off, w.Offset), min(off+grid.Grain, w.Offset+w.Length)
	if part := content[from-off : to-off]; w.Op == block.OpWrite {
		copy(part, w.Data[from-w.Offset:])
	} else {
		clear(part)
	}
	switch found {
	case block.Good:
		return entry{sum: blockSum(content)}, nil
	case block.Plausible:
		return entry{blockSum(content), uncertain}, nil
	case block.Unchecked:
		return entry{state: absent}, nil
	case block.Suspect:
		return entry{state: interrupted}, nil
	case block.Uncovered:
		return entry{state: destroyed}, nil
	}
	return e, i.sums.blockError(off, found)
}

// change calls apply, which changes the data of a prepared access, and then record for each of its
// pages. The changed blocks lose their checksums instead if checksums are off, and become uncertain if
// apply fails. sparse is as for sums.each. It returns the condemned blocks that are no longer so, for
// persistHealed.
func (i *Image) change(a *access, sparse bool, apply func() error, record func(*cachedPage)) (healed []int64, err error) {
	failure := apply()
	if !a.summed {
		return nil, failure
	}
	off, end := grid.Down(a.off), grid.Up(a.off+a.length)
	err = i.sums.each(off, end, sparse, func(p *cachedPage) error {
		if failure != nil {
			p.changedBy(a, p.markUncertain)
			return nil
		}
		before := p.condemnedIn(off, end)
		if len(before) > 0 { // or a power cut could leave the bad content under an uncertain checksum
			i.index.noteWrite()
			if err := i.sync(); err != nil {
				return err
			}
		}
		if !i.sums.on() {
			p.changedBy(a, p.markAbsent)
		} else if record(p); !sparse && i.sums.unchanged(p.number) {
			p.locked(p.noteData)
		}
		for _, at := range before {
			if len(p.condemnedIn(at, at+grid.Grain)) == 0 {
				healed = append(healed, at)
			}
		}
		return nil
	})
	if err != nil { // the stale bits must never be cleared
		return nil, i.disk.fail(errors.Join(failure, err))
	}
	return healed, failure
}

// changedBy is entries for the blocks whose data an access changes.
func (p *cachedPage) changedBy(a *access, f func(at int64, e entry)) {
	if a.only == nil {
		p.entries(grid.Down(a.off), grid.Up(a.off+a.length), f)
		return
	}
	for _, r := range *a.only {
		p.entries(r.Off, r.End, f)
	}
}

// condemnedIn lists the page's condemned blocks in a range.
func (p *cachedPage) condemnedIn(off, end int64) (blocks []int64) {
	p.entries(off, end, func(at int64, e entry) {
		if e.condemned() {
			blocks = append(blocks, at)
		}
	})
	return blocks
}

// persistHealed makes it durable that blocks are no longer condemned, so that a crash cannot fail
// reads of their new content. On a full disk they are condemned again, and the error is ErrNoSpace.
// The write must have finished.
func (i *Image) persistHealed(blocks []int64) error {
	if len(blocks) == 0 {
		return nil
	}
	verdicts := make([]block.Verdict, len(blocks))
	for n, at := range blocks {
		verdicts[n] = block.Verdict{Kind: block.Vouch, Offset: at}
	}
	err := i.persist(verdicts)
	if !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	for n := range verdicts {
		verdicts[n].Kind = block.CondemnBlind
	}
	_, undone := i.amend(verdicts)
	return errors.Join(err, undone)
}

// persist makes it durable whether blocks are condemned, as the verdicts have left them. It looks at
// them afterwards, because on a full disk the cache may have dropped the change.
func (i *Image) persist(verdicts []block.Verdict) error {
	err := i.checkpoint(noRegions)
	for n := 0; err == nil && n < len(verdicts); n++ {
		v := verdicts[n]
		err = i.sums.each(v.Offset, v.Offset+grid.Grain, false, func(p *cachedPage) error {
			if is := len(p.condemnedIn(v.Offset, v.Offset+grid.Grain)) > 0; is == (v.Kind == block.Vouch) {
				return fmt.Errorf("%s on disk %s: %w", sumFile, i.disk.name, block.ErrNoSpace)
			}
			return nil
		})
	}
	return err
}
