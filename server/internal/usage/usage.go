// Package usage is what a disk tells its meter about logged snapshots. See
// server/replica/internal/meter/DESIGN.md.
package usage

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// End is the offset at which every walk over a file or a chain ends.
const End = block.MaxVolumeSize

// Chain describes a chain that has layers.
type Chain struct {
	Name   string
	Layers []Layer // oldest first
	Logs   []File  // one for each layer, including its index
	Base   *File   // nil if it has none
	// AddSizes adds the data from off up to next to the sizes of those layers that the map has.
	AddSizes func(sizes map[LayerID]int64, off int64) (next int64, err error)
}

// LayerID names a layer within its chain.
type LayerID uint32

// Layer is a version of a layer.
type Layer struct {
	Shape
	Entries int64 // added to its index since the disk was opened
}

// Shape is the part of a layer's state that writes to the source do not change.
type Shape struct {
	ID LayerID
	Account
	Deleted bool
	Edits   uint64 // changes of the snapshot since the disk was opened
	Span    int64  // bytes of the extents in which the snapshot may have data
	Below   int64  // the same for all older snapshots together
}

// Account names the image that is charged for some bytes.
type Account struct {
	Owner block.VolumeID
	Proxy bool // it stands in for an image that is gone
}

// File is a data file or a log.
type File struct {
	Name string
	vfs.Info
	Account         // for the bytes that no Piece covers
	Edits   uint64  // changes of a base that Info may not show
	Layers  []Layer // that may read it, oldest first
	// Map describes the file's data from an offset of the volume on. It is nil outside chains.
	Map func(off int64, shared Reflinks) (Batch, error)
	// Reflinks is set only for a log, whose Map needs the result.
	Reflinks func() (Reflinks, error)
}

// Reflinks is the parts of a log that other files share.
type Reflinks struct {
	Extents []vfs.Extent // by their offset in the log
	Bytes   int64
	Cost    int // the extents that were read
}

// Batch is a part of a File's map.
type Batch struct {
	Pieces []Piece // in ascending order
	Next   int64   // where the next batch starts
	Depth  int     // it depends on so many of the newest Layers
	Cost   int     // the extents and entries that were read
}

// Piece is stored data and its newest reader. In a log, its physical address is unknown.
type Piece struct {
	vfs.Extent
	Owner block.VolumeID
	Sole  bool // only the owner reads it from this file
}
