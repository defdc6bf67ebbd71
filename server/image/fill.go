package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Fill executes f and returns the blocks that it had to write; see block.Fill. relatives lists the
// volumes that may have equal blocks, the most likely first. They need not be on this disk, and may
// change at any time. Fill takes its own space credit, and is durable after the next Sync. It
// returns the errors of Reserve and Execute.
func (i *Image) Fill(f *block.Fill, relatives []block.VolumeID) (written block.BlockSet, err error) {
	return i.copier.Fill(f, relatives)
}

// Offer is a Fill that knows only the XXH64 of each block under seed, and ignores f.Data. It
// returns the blocks that this disk does not have, which the caller must then pass to Fill.
func (i *Image) Offer(f *block.Fill, seed uint64, sums []uint64, relatives []block.VolumeID) (missing block.BlockSet, err error) {
	return i.copier.Offer(f, seed, sums, relatives)
}

// Adopt is a Fill with the content of another snapshot on this disk, for the blocks that are
// unchanged in m. It marks those that it could not take as AssumeChanged. It reads no data if the
// other snapshot is the next newer one, and so does not notice its damage. ErrUnsupported: the two
// are not logged snapshots of one chain.
func (i *Image) Adopt(from *Image, m *block.ChangeMap, seq block.Sequence) error {
	return i.handle.Operation(fmt.Sprintf("fill volume %s from volume %s", i.handle.Name, from.handle.Name), func() error {
		return i.content.Adopt(from.content, m, seq)
	})
}
