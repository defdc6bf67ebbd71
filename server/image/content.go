package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// content is how an image stores its blocks: in its own files, or as a layer of a chain. openImage chooses
// it, and no other code asks which it is. Ranges have been checked, except those of the requests.
type content interface {
	requests
	inspections
	checksums
	placement

	// maintain runs an upkeep task on the image's own files, as far as it has any.
	maintain(task func(*plain) error) error
	// preload makes the file system read the extent maps that requests need.
	preload()
	// Close closes the files. No operation may be running.
	Close()
}

// requests is the I/O of clients. write and post are complete operations.
type requests interface {
	tryRead(p []byte, off int64) bool
	write(w *block.IO, mode wait) (done bool, err error)
	post(w *block.IO, c block.Completion) bool
	submit(wait bool)
	sync() error
}

// inspections is the questions about blocks.
type inspections interface {
	peer
	status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	isHole(off, length int64) (bool, error)
	digest(seed uint64, off, length int64, sums []uint64) error
	diff(old peer, m *block.ChangeMap, r grid.Range) error
	markOwn(m *block.ChangeMap, r grid.Range) error
	allocated() (int64, error)
}

// checksums is the verification and repair of blocks.
type checksums interface {
	setChecksums(on bool) error
	checkpoint(which selection) error
	fetch(q block.Inspection, found []block.Inspected, data []byte) error
	resolve(verdicts []block.Verdict) error
	hasLost(r grid.Range) (bool, error)
	canReconcile(damage chain.Damage) bool
}

// placement keeps an image's snapshots valid while it gains and loses extents.
type placement interface {
	joinDurably(create bool) error
	baseChain() *history
	vacate(runs []block.RunIndex, lost []block.ExtentIndex) error
	preserveBlank(runs []block.RunIndex) error
	reclaimRuns(runs []block.RunIndex) error
}
