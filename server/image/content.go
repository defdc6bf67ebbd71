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
	requests
	inspections
	checksums
	placement

	// Maintain runs an upkeep task on the image's own files, as far as it has any.
	Maintain(task func(*plain.Image) error) error
	// Preload makes the file system read the extent maps that requests need.
	Preload()
	// Close closes the files. No operation may be running.
	Close()
}

// requests is the I/O of clients. Execute is a complete operation.
type requests interface {
	Execute(t block.Transfer) (accepted bool, err error)
	Submit(wait bool)
	Sync() error
}

// inspections is the questions about blocks.
type inspections interface {
	snapshot.Peer
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	IsHole(off, length int64) (bool, error)
	Digest(seed uint64, off, length int64, sums []uint64) error
	Diff(old snapshot.Peer, m *block.ChangeMap, r grid.Range) error
	Zeros(set grid.Ranges) (grid.Ranges, error)
	MarkOwn(m *block.ChangeMap, r grid.Range) error
}

// checksums is the verification and repair of blocks.
type checksums interface {
	SetChecksums(on bool) error
	Checkpoint(which index.Selection) error
	Fetch(q block.Inspection, found []block.Inspected, data []byte) error
	Resolve(verdicts []block.Verdict) error
	HasLost(r grid.Range) (bool, error)
	CanReconcile(damage chain.Damage) bool
	Adopt(from snapshot.Peer, m *block.ChangeMap, seq block.Sequence) error
}

// placement keeps an image's snapshots valid while it gains and loses extents.
type placement interface {
	JoinDurably(create bool) error
	BaseChain() *snapshot.History
	Vacate(groups []block.GroupIndex, lost []block.ExtentIndex) error
	PreserveBlank(groups []block.GroupIndex) error
	ReclaimExtentGroups(groups []block.GroupIndex) error
}
