package chain

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// BlockSize is the unit of all ranges, in bytes.
const BlockSize = grid.Grain

// The chain's methods take the ranges of package grid.
type (
	Range  = grid.Range
	Ranges = grid.Ranges
)

var wholeVolume = Range{End: block.MaxVolumeSize}

func blockAt(off int64) Range { return Range{Off: off, End: off + BlockSize} }
