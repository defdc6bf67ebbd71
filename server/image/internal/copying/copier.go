package copying

import (
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Shared is what the copiers of one disk share.
type Shared struct {
	Histories *snapshot.Histories
	Replace   Replacer

	attempts atomic.Uint64 // clones started; gives each a unique directory name
	sharing  sharing
}

// Replacer makes room for the image of a new volume. It calls install once the volume of a clone has
// no image, and keeps that from being opened meanwhile. It gives up if may returns an error, which it
// must do after aborted is closed.
type Replacer func(clone block.Clone, aborted <-chan struct{}, may func() error, install func(*volume.Entry) error) error

// Copier makes the clones of one open image, and fills it. It is safe for concurrent use.
type Copier struct {
	image   *volume.Handle
	shared  *Shared
	content copyContent

	clonesMu sync.Mutex // taken after the index's turn, and before its mutex
	clones   []*clone   // those with a directory, and the last completed one
}

// copyContent is the steps of clones and fills that depend on how an image stores its content.
type copyContent interface {
	// plan completes a new attempt, before its point in time. earlier lists the volumes of
	// completed ones.
	plan(c *clone, earlier []block.VolumeID)
	// checksumsOn reports whether reads are verified. It must not block.
	checksumsOn() bool
	// giveExtent gives a clone what it needs before anything in an extent changes. Called with
	// c.turn held.
	giveExtent(c *clone, e block.ExtentIndex) error
	// giveData gives a clone the blocks of a range within one extent. Called with c.turn held.
	giveData(c *clone, r grid.Range) error
	// dataFinder returns a search for the first offset from off on that may have data. Its calls
	// must ascend. end is that of off's extent, and the result may lie beyond it.
	dataFinder() func(off, end int64) (int64, error)
	// commitGiven makes durable all that a clone has been given.
	commitGiven(c *clone) error
	// noteShared records that a completed clone may share blocks.
	noteShared()

	// executeFill executes a checked fill, and returns the blocks that it has written or that are
	// missing.
	executeFill(f fillRequest, relatives []block.VolumeID) (block.BlockSet, error)
}

// ForSource returns the copier of a plain image.
func (s *Shared) ForSource(i *snapshot.SourceImage) *Copier {
	return &Copier{image: i.Handle, shared: s, content: plainCopies{i, s}}
}

// ForLogged returns the copier of a logged snapshot.
func (s *Shared) ForLogged(l *snapshot.Logged) *Copier {
	return &Copier{image: l.Handle, shared: s, content: loggedCopies{l}}
}
