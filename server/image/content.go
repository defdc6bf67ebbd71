package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

// content is how an image stores its blocks: in its own files, or as a layer of a chain. openImage
// chooses it, and no other code asks which it is. Ranges have been checked, except those of the
// requests.
type content interface {
	// The requests: the I/O of clients. Execute is a complete operation.
	Execute(t block.Transfer) (accepted bool, err error)
	Submit(wait bool)
	Sync() error

	// The questions about blocks.
	snapshot.Peer
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	IsHole(off, length int64) (bool, error)
	Digest(seed uint64, off, length int64, sums []uint64) error
	Diff(old snapshot.Peer, m *block.ChangeMap, r grid.Range) error
	Zeros(set grid.Ranges) (grid.Ranges, error)
	MarkOwn(m *block.ChangeMap, r grid.Range) error

	// The verification and repair of blocks.
	SetChecksums(on bool) error
	Checkpoint(which index.Selection) error
	Fetch(q block.Inspection, found []block.Inspected, data []byte) error
	Resolve(verdicts []block.Verdict) error
	HasLost(r grid.Range) (bool, error)
	CanReconcile(damage chain.Damage) bool
	Adopt(from snapshot.Peer, m *block.ChangeMap, seq block.Sequence) error

	// These keep an image's snapshots valid while it gains and loses extents.
	JoinDurably(create bool) error
	BaseChain() *snapshot.History
	Vacate(groups []block.GroupIndex, lost []block.ExtentIndex) error
	PreserveBlank(groups []block.GroupIndex) error
	ReclaimExtentGroups(groups []block.GroupIndex) error

	// Maintain runs an upkeep task on the image's own files, as far as it has any.
	Maintain(task func(*plain.Image) error) error
	// Preload makes the file system read the extent maps that requests need.
	Preload()
	// Close closes the files. No operation may be running.
	Close()
}
