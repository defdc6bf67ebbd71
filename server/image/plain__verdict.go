package image

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// fetch describes and copies the blocks of a checked inspection; see Image.Fetch.
func (i *plain) fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	for start, end := range q.Blocks().Ranges() {
		part, into := block.Inspection{Seed: q.Seed, Offset: q.Offset + start, Length: end - start, Uncached: q.Uncached}, data
		if data != nil {
			into = data[start:end]
		}
		if err := i.inspect(part, found[start/grid.Grain:end/grid.Grain], into); err != nil {
			return err
		}
	}
	return nil
}

// inspect is fetch for consecutive blocks.
func (i *plain) inspect(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.hashBlocks(q, found, data); err != nil {
		return i.readFailed(q.Offset, q.Length, err)
	}
	if !i.sums.on() {
		for n := range found {
			found[n].Condition = max(found[n].Condition, block.Unchecked)
		}
		return nil
	}
	return i.sums.inspect(q.Offset, found)
}

// hashBlocks sets the hash and checksum of each block, or marks it as Unreadable.
func (i *plain) hashBlocks(q block.Inspection, found []block.Inspected, data []byte) error {
	clear(found)
	if err := i.disk.fault.Hit(faultpoint.DiskRead, i.name); err != nil {
		return err
	}
	if hole, err := isHole(i.img, q.Offset, q.Length); hole || err != nil {
		clear(data)
		return err
	}
	f := i.img
	if q.Uncached && !i.disk.direct {
		if direct, err := i.disk.openFile(i.name, imageFile, vfs.ReadOnly|vfs.Direct); err == nil { // not every file system can
			defer direct.Close()
			f = direct
		}
	}
	buf := i.disk.digests.get()
	defer i.disk.digests.put(buf)
	_, failure := f.ReadAt((*buf)[:q.Length], q.Offset)
	hash, zeros := summer{seed: q.Seed}, i.disk.buffers.zeros()[:grid.Grain]
	for n := range found {
		content := (*buf)[n*grid.Grain:][:grid.Grain]
		if failure != nil {
			_, err := f.ReadAt(content, q.Offset+int64(n)*grid.Grain)
			if errors.Is(err, block.ErrIO) || errors.Is(err, io.EOF) {
				found[n].Condition = block.Unreadable
				continue
			}
			if err != nil {
				return err
			}
		}
		if !bytes.Equal(content, zeros) {
			found[n].Sum, found[n].Hash = blockSum(content), max(1, hash.sum(content))
		}
	}
	if copy(data, *buf); failure == nil {
		return nil
	}
	i.disk.noteReadError(failure)
	return i.disk.probeDevice((*buf)[:grid.Grain])
}

// resolve carries out checked verdicts.
func (i *plain) resolve(verdicts []block.Verdict) error {
	return i.resolveWith(verdicts, i.sums.on(), i.readBlock, i.judge)
}

func (i *plain) judge(others []block.Verdict, condemns bool) error {
	if err := i.snapshots.preserveJudged(others); err != nil {
		return err
	}
	healed, err := i.amend(others)
	if err == nil && (condemns || healed) {
		err = i.persist(others)
	}
	return err
}

// amend changes the checksums of blocks but not their data. It reports whether it has vouched for a
// condemned block.
func (i *plain) amend(verdicts []block.Verdict) (healed bool, err error) {
	off, end := verdicts[0].Offset, verdicts[len(verdicts)-1].Offset+grid.Grain
	a := access{off: off, length: end - off, amends: true}
	if err := i.index.admit(&a); err != nil {
		return false, err
	}
	defer i.index.finish(&a)
	err = i.sums.each(off, end, false, func(p *cachedPage) error {
		if len(p.condemnedIn(off, end)) > 0 { // as in a write: a killed process may have written them
			if err := i.sync(); err != nil {
				return err
			}
		}
		rest, vouched := p.judge(verdicts)
		verdicts, healed = rest, healed || vouched
		return nil
	})
	return healed, err
}

// persistHealed makes it durable that blocks are no longer condemned, so that a crash cannot fail
// reads of their new content. On a full disk they are condemned again, and the error is ErrNoSpace.
// The write must have finished.
func (i *plain) persistHealed(blocks []int64) error {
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
func (i *plain) persist(verdicts []block.Verdict) error {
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

// vouch stores the checksums of blocks that a snapshot has found right, even if checksums are off. It
// returns false if it cannot.
func (i *plain) vouch(verdicts []block.Verdict) (bool, error) {
	i.mode.Lock()
	defer i.mode.Unlock()
	if !i.index.Sealed() && !i.index.mayHaveSums() { // a header write would make it count as sealed
		return false, nil
	}
	if err := i.index.keepSums(); err != nil {
		return false, err
	}
	_, err := i.amend(verdicts)
	if errors.Is(err, block.ErrPrecondition) { // the extent is only kept
		return false, nil
	}
	return true, err
}
