package replica

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// Compare executes q, and adds its result to blocks. That holds only if the sibling was in sync
// throughout the call, which the caller must verify afterwards. An error may concern only the sibling.
func (rep *Replica) Compare(ctx context.Context, q block.Comparison, blocks []block.BlockSet) error {
	if err := q.Validate(len(blocks)); err != nil {
		return rep.wrap("compare", err)
	}
	return rep.use(q.Generation, func(img *image.Image) error {
		switch own, now := (key{rep.disk.ID(), rep.desc.ID}), rep.store.cfg.Clock.Now(); q.Kind {
		case block.LeaveNote:
			rep.store.notes.leave(own, q, blocks, now)
			return nil
		case block.AddNoted:
			return rep.store.notes.read(own, q, blocks, now)
		}
		m, err := changeMapOf(q, blocks)
		if err != nil {
			return err
		}
		if err := rep.compareImages(ctx, img, q, m); err != nil {
			return err
		}
		for r := range m.Ranges() {
			for at := r.Offset - q.Offset; at < r.Offset+r.Length-q.Offset; at += block.FillBlock {
				blocks[at/block.MaxFill].Add(at % block.MaxFill)
			}
		}
		return nil
	})
}

func changeMapOf(q block.Comparison, blocks []block.BlockSet) (*block.ChangeMap, error) {
	m, err := block.NewChangeMap(q.Offset, q.Length)
	if err != nil {
		return nil, err
	}
	for n, set := range blocks {
		for start, end := range set.Ranges() {
			m.Mark(q.Offset+int64(n)*block.MaxFill+start, end-start, block.Changed)
		}
	}
	return m, nil
}

func (rep *Replica) compareImages(ctx context.Context, img *image.Image, q block.Comparison, m *block.ChangeMap) error {
	if q.Kind == block.AddOwn {
		return img.MarkOwn(m)
	}
	sibling, err := rep.store.inSyncImage(rep.disk.ID(), InSyncImage{q.Sibling, q.Admitted, q.Stamp})
	if err != nil {
		return err
	}
	if q.Kind == block.AddDifferences {
		return img.Diff(ctx, sibling, m)
	}
	return rep.noteSpace(img.Adopt(sibling, m, q.Sequence))
}
