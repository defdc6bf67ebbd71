package image

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// diffWindow is the part of two images that Diff looks at together, in bytes.
const diffWindow = 16 << 20

// Diff marks the blocks of m in which the image may differ from base, an image on the same disk;
// nil stands for zeros. It reads data only where equal checksums suggest that a saved block has not
// changed; see server/replica/CHANGES.md. Neither image may be receiving a resync or a migration.
// ErrUnsupported: the file system has no extent map.
func (i *Image) Diff(ctx context.Context, base *Image, m *block.ChangeMap) error {
	off, end := m.Bounds()
	for _, img := range []*Image{i, base} {
		if img == nil {
			continue
		}
		if err := img.handle.Enter(); err != nil {
			return err
		}
		defer img.handle.Leave()
		if err := img.handle.CheckRange("compare", off, end-off); err != nil {
			return err
		}
		if err := img.content.Sync(); err != nil { // the extent map ignores dirty pages
			return err
		}
	}
	var old snapshot.Peer
	if base != nil {
		old = base.content
	}
	for ; off < end; off += diffWindow {
		if ctx.Err() != nil {
			return fmt.Errorf("compare volume %s: %w: %w", i.handle.Name, block.ErrUnavailable, ctx.Err())
		}
		length := min(diffWindow, end-off)
		if err := i.content.Diff(old, m, grid.WholeBlocks(off, length)); err != nil {
			return i.handle.ErrorAt("compare", off, length, err)
		}
	}
	return nil
}

// MarkChanged marks the blocks of m that may differ from a baseline, by the image's change record.
// ErrNotFound: the record does not cover the baseline and the range.
func (i *Image) MarkChanged(since block.Baseline, m *block.ChangeMap) error {
	return i.handle.Operation("list the changes of volume "+i.handle.Name, func() error {
		off, end := m.Bounds()
		r := grid.Range{Off: off, End: end}
		changed, known := i.handle.Changes.Since(since, r)
		if !known || len(i.index.AbsentIn(r)) > 0 {
			return fmt.Errorf("%w: disk %s has no record of them since snapshot %s", block.ErrNotFound, i.disk.device.Name, since.Snapshot)
		}
		zeros, err := i.content.Zeros(changed)
		volume.Mark(m, zeros, block.ChangedToZero)
		volume.Mark(m, changed.Without(zeros), block.Changed)
		return err
	})
}

// MarkBehind marks the blocks of m in which the image may differ from the volume's other replicas.
func (i *Image) MarkBehind(m *block.ChangeMap) {
	g := i.index.Geometry
	off, end := m.Bounds()
	for e := g.Extent(off); e <= g.Extent(end-1); e++ {
		behind := i.handle.DirtyBits.Differing(e)
		for region := range int64(block.RegionsPerExtent) {
			if behind>>region&1 != 0 {
				m.Mark(int64(e)*g.ExtentSize+region*g.RegionSize(), g.RegionSize(), block.AssumeChanged)
			}
		}
	}
}

// MarkOwn marks the blocks of m that a scrub of the image must read, given that the source and its
// newer snapshots are scrubbed too. For a plain image, those are all blocks. It reads no data.
func (i *Image) MarkOwn(m *block.ChangeMap) error {
	return i.handle.Operation("find the own blocks of volume "+i.handle.Name, func() error {
		off, end := m.Bounds()
		r := grid.Range{Off: off, End: end}
		i.handle.MarkAbsent(m, r)
		return i.content.MarkOwn(m, r)
	})
}
