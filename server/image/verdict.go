package image

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// minorityFile keeps the blocks that a vote among the replicas has rejected.
const minorityFile = "minority.img"

// Inspect reads a range and describes each of its blocks in found. With checksums off, all readable
// blocks are Unchecked. It reports single blocks as Unreadable only while the rest of the device
// works; otherwise it returns the errors of ReadAt.
func (i *Image) Inspect(q block.Inspection, found []block.Inspected) error {
	return i.Fetch(q, found, nil)
}

// Fetch is Inspect, and also copies the described blocks to their places in data, unless that is nil.
func (i *Image) Fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := i.checkRead("inspect", q.Offset, q.Length); err != nil {
		return err
	}
	if q.Offset%grid.Grain != 0 || q.Length > block.MaxFill || int64(len(found))*grid.Grain != q.Length || data != nil && int64(len(data)) != q.Length {
		return i.errorAt("inspect", q.Offset, q.Length, fmt.Errorf("%w: the range is not %d whole blocks", block.ErrInvalid, len(found)))
	}
	err := i.fetch(q, found, data)
	if noted := i.losses(); err == nil && len(noted.get().Ranges) > 0 {
		noted.remove(grid.RangesOf(q.Blocks(), q.Offset))
	}
	return err
}

func (i *Image) fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	if i.logged != nil {
		return i.logged.inspect(q, found, data)
	}
	for start, end := range q.Blocks().Ranges() {
		part, into := block.Inspection{Seed: q.Seed, Offset: q.Offset + start, Length: end - start, Uncached: q.Uncached}, data
		if data != nil {
			into = data[start:end]
		}
		if err := i.inspectPlain(part, found[start/grid.Grain:end/grid.Grain], into); err != nil {
			return err
		}
	}
	return nil
}

// inspectPlain is Fetch for consecutive blocks of a plain image.
func (i *Image) inspectPlain(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.hashBlocks(q, found, data); err != nil {
		return i.readFailed(q.Offset, q.Length, err)
	}
	if !i.sums.on() {
		for n := range found {
			found[n].Condition = max(found[n].Condition, block.Unchecked)
		}
		return nil
	}
	// The zero value of Inspected is right for zeros in a page that describes only zeros.
	sparse := !slices.ContainsFunc(found, func(b block.Inspected) bool { return b != block.Inspected{} })
	return i.sums.each(q.Offset, q.Offset+q.Length, sparse, func(p *cachedPage) error {
		p.entries(q.Offset, q.Offset+q.Length, func(at int64, e entry) {
			b := &found[(at-q.Offset)/grid.Grain]
			if e.describe(b); b.Condition == block.Corrupt {
				p.classify(at, b.Sum) // counts it
			}
		})
		return nil
	})
}

// hashBlocks sets the hash and checksum of each block, or marks it as Unreadable.
func (i *Image) hashBlocks(q block.Inspection, found []block.Inspected, data []byte) error {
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

// Resolve carries out verdicts on blocks in ascending order, within block.MaxFill bytes. The caller
// must have excluded writes to them since Inspect. Saved and condemned blocks are durable when it
// returns. A crash may undo a Vouch, until a call without verdicts has returned. ErrPrecondition: a
// block must be condemned, but checksums are off. Other errors are those of Write.
func (i *Image) Resolve(verdicts []block.Verdict) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if len(verdicts) == 0 {
		return i.checkpoint(noRegions)
	}
	off := verdicts[0].Offset
	length := verdicts[len(verdicts)-1].Offset + grid.Grain - off
	err := errors.Join(block.ValidateVerdicts(verdicts), i.checkRead("resolve", off, length))
	if err == nil {
		err = i.resolve(verdicts)
	}
	if err != nil {
		return i.errorAt("resolve", off, length, err)
	}
	return nil
}

func (i *Image) resolve(verdicts []block.Verdict) error {
	var saves, others []block.Verdict
	condemns := false
	for _, v := range verdicts {
		if v.Kind == block.Save {
			saves = append(saves, v)
		} else {
			others, condemns = append(others, v), condemns || v.Kind != block.Vouch
		}
	}
	if len(saves) > 0 {
		if err := i.saveMinority(saves); err != nil {
			return i.disk.failOnIOError(err)
		}
	}
	switch on := i.verifies(); {
	case condemns && !on:
		return fmt.Errorf("%w: a lost block cannot be recorded without checksums", block.ErrPrecondition)
	case len(others) == 0 || !on:
		return nil
	case i.logged != nil:
		return i.logged.resolve(others)
	}
	if err := i.preserveJudged(others); err != nil {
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
func (i *Image) amend(verdicts []block.Verdict) (healed bool, err error) {
	off, end := verdicts[0].Offset, verdicts[len(verdicts)-1].Offset+grid.Grain
	a := access{off: off, length: end - off, amends: true}
	if err := i.index.admit(&a); err != nil {
		return false, err
	}
	defer i.index.finish(&a)
	states := [...]sumState{block.Vouch: trusted, block.Condemn: condemned, block.CondemnBlind: condemnedBlind}
	err = i.sums.each(off, end, false, func(p *cachedPage) error {
		if len(p.condemnedIn(off, end)) > 0 { // as in change: a killed process may have written them
			if err := i.sync(); err != nil {
				return err
			}
		}
		p.locked(func() {
			for ; len(verdicts) > 0 && verdicts[0].Offset < p.end; verdicts = verdicts[1:] {
				v := verdicts[0]
				healed = healed || v.Kind == block.Vouch && p.data.get(p.slot(v.Offset)).condemned()
				p.put(v.Offset, entry{v.Sum, states[v.Kind]})
			}
		})
		return nil
	})
	return healed, err
}

// saveMinority durably copies blocks to minority.img.
func (i *Image) saveMinority(blocks []block.Verdict) error {
	space := int64(len(blocks)) * grid.Grain
	enough := i.disk.space.take(space)
	defer i.disk.space.give(space, enough)
	if !enough {
		return fmt.Errorf("disk %s: %w", i.disk.name, block.ErrNoSpace)
	}
	f, err := i.disk.openFile(i.name, minorityFile, vfs.Create)
	if err != nil {
		return err
	}
	defer f.Close()
	content := vfs.AlignedBuffer(grid.Grain)
	for _, v := range blocks {
		if err := i.readBlock(content, v.Offset); err != nil {
			return err
		}
		if _, err := f.WriteAt(content, v.Offset); err != nil {
			return err
		}
	}
	if err := f.Sync(); err != nil {
		return err
	}
	return i.disk.inDir(i.name, vfs.Dir.Sync)
}
