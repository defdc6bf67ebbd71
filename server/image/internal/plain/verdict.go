package plain

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Fetch describes and copies the blocks of a checked inspection; see Image.Fetch.
func (i *Image) Fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	for start, end := range q.Blocks().Ranges() {
		part, into := block.Inspection{Seed: q.Seed, Offset: q.Offset + start, Length: end - start, Uncached: q.Uncached}, data
		if data != nil {
			into = data[start:end]
		}
		if err := i.Inspect(part, found[start/grid.Grain:end/grid.Grain], into); err != nil {
			return err
		}
	}
	return nil
}

// Inspect is Fetch for consecutive blocks.
func (i *Image) Inspect(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.hashBlocks(q, found, data); err != nil {
		return i.ReadFailed(q.Offset, q.Length, err)
	}
	if !i.Sums.On() {
		for n := range found {
			found[n].Condition = max(found[n].Condition, block.Unchecked)
		}
		return nil
	}
	return i.Sums.Inspect(q.Offset, found)
}

// hashBlocks sets the hash and checksum of each block, or marks it as Unreadable.
func (i *Image) hashBlocks(q block.Inspection, found []block.Inspected, data []byte) error {
	clear(found)
	if err := i.Fault(faultpoint.DiskRead); err != nil {
		return err
	}
	if hole, err := datafile.IsHole(i.Data.Raw, q.Offset, q.Length); hole || err != nil {
		clear(data)
		return err
	}
	f := i.Data.Raw
	if q.Uncached && !i.Disk.Direct {
		if direct, err := i.Disk.OpenFile(i.Name, datafile.FileName, vfs.ReadOnly|vfs.Direct); err == nil { // not every file system can
			defer direct.Close()
			f = direct
		}
	}
	buf := i.Disk.Digests.Get()
	defer i.Disk.Digests.Put(buf)
	_, failure := f.ReadAt((*buf)[:q.Length], q.Offset)
	hash := volume.Summer{Seed: q.Seed}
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
		if !grid.AllZeros(content) {
			found[n].Sum, found[n].Hash = sums.BlockSum(content), max(1, hash.Sum(content))
		}
	}
	if copy(data, *buf); failure == nil {
		return nil
	}
	i.Disk.NoteReadError(failure)
	return i.Disk.ProbeDevice((*buf)[:grid.Grain])
}

// Resolve carries out checked verdicts.
func (i *Image) Resolve(verdicts []block.Verdict) error {
	return i.ResolveWith(verdicts, i.Sums.On(), i.Data.ReadBlock, i.judge)
}

func (i *Image) judge(others []block.Verdict, condemns bool) error {
	if err := i.snapshots.PreserveJudged(others); err != nil {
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
	a := index.Access{Off: off, Length: end - off, Amends: true}
	if err := i.Index.Admit(&a); err != nil {
		return false, err
	}
	defer i.Index.Finish(&a)
	err = i.Sums.Each(off, end, false, func(p *sums.Page) error {
		if len(p.CondemnedIn(off, end)) > 0 { // as in a write: a killed process may have written them
			if err := i.Sync(); err != nil {
				return err
			}
		}
		rest, vouched := p.Judge(verdicts)
		verdicts, healed = rest, healed || vouched
		return nil
	})
	return healed, err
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

// persist makes it durable whether blocks are condemned, as the verdicts have left them. It looks
// at them afterwards, because on a full disk the cache may have dropped the change.
func (i *Image) persist(verdicts []block.Verdict) error {
	err := i.Checkpoint(index.NoRegions)
	for n := 0; err == nil && n < len(verdicts); n++ {
		v := verdicts[n]
		err = i.Sums.Each(v.Offset, v.Offset+grid.Grain, false, func(p *sums.Page) error {
			if is := len(p.CondemnedIn(v.Offset, v.Offset+grid.Grain)) > 0; is == (v.Kind == block.Vouch) {
				return fmt.Errorf("%s on disk %s: %w", sums.FileName, i.Disk.Name, block.ErrNoSpace)
			}
			return nil
		})
	}
	return err
}

// Vouch stores the checksums of blocks that a snapshot has found right, even if checksums are off.
// It returns false if it cannot.
func (i *Image) Vouch(verdicts []block.Verdict) (bool, error) {
	i.mode.Lock()
	defer i.mode.Unlock()
	if !i.Headers.Sealed() && !i.Coverage.MayHaveSums() { // a header write would make it count as sealed
		return false, nil
	}
	if err := i.Index.KeepSums(); err != nil {
		return false, err
	}
	_, err := i.amend(verdicts)
	if errors.Is(err, block.ErrPrecondition) { // the extent is only kept
		return false, nil
	}
	return true, err
}
