package volume

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MinorityFile keeps the blocks that a vote among the replicas has rejected.
const MinorityFile = "minority.img"

// ResolveWith saves the blocks of the Save verdicts, which it gets from readBlock, and passes the
// other verdicts to judge if the image verifies its checksums.
func (v *Handle) ResolveWith(
	verdicts []block.Verdict, on bool, readBlock func(p []byte, off int64) error,
	judge func(others []block.Verdict, condemns bool) error,
) error {
	var saves, others []block.Verdict
	condemns := false
	for _, verdict := range verdicts {
		if verdict.Kind == block.Save {
			saves = append(saves, verdict)
		} else {
			others, condemns = append(others, verdict), condemns || verdict.Kind != block.Vouch
		}
	}
	if len(saves) > 0 {
		if err := v.saveMinority(saves, readBlock); err != nil {
			return v.Disk.FailOnIOError(err)
		}
	}
	switch {
	case condemns && !on:
		return fmt.Errorf("%w: a lost block cannot be recorded without checksums", block.ErrPrecondition)
	case len(others) == 0 || !on:
		return nil
	}
	return judge(others, condemns)
}

// saveMinority durably copies blocks to minority.img.
func (v *Handle) saveMinority(blocks []block.Verdict, readBlock func(p []byte, off int64) error) error {
	space := int64(len(blocks)) * grid.Grain
	enough := v.Disk.Space.Take(space)
	defer v.Disk.Space.Give(space, enough)
	if !enough {
		return fmt.Errorf("disk %s: %w", v.Disk.Name, block.ErrNoSpace)
	}
	f, err := v.Disk.OpenFile(v.Name, MinorityFile, vfs.Create)
	if err != nil {
		return err
	}
	defer f.Close()
	content := vfs.AlignedBuffer(grid.Grain)
	for _, verdict := range blocks {
		if err := readBlock(content, verdict.Offset); err != nil {
			return err
		}
		if _, err := f.WriteAt(content, verdict.Offset); err != nil {
			return err
		}
	}
	if err := f.Sync(); err != nil {
		return err
	}
	return v.Disk.InDir(v.Name, vfs.Dir.Sync)
}
