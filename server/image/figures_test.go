package image

import (
	"time"

	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// The tests of this package see the layers from outside, so they state the figures that they expect.

// The layout of head.idx.
const (
	headerSize    = 2 * index.PageSize
	headerPayload = 68 // bytes before the CRC
	groupSize     = 2 * index.PageSize
	slotSize      = 64
)

// Dirty bits.
const (
	scatterCommits = 16 // after which an image marks whole extents
	maxPaidPeriods = 10
)

// Checksums.
const (
	sumsPerPage    = index.PageSpan / grain
	cachedPageCost = index.PageSize + 256
	minCachedPages = 8
	pageWaiters    = 4 // goroutines per disk
)

// The work on a data file.
const (
	stepBytes      = 32 << 20
	stepFragments  = 16
	statusGrain    = 512
	maxStatusSteps = 256
	bounceCount    = 8 // large buffers per pool
	longOperation  = 500 * time.Millisecond
)

// Upkeep.
const (
	pieceSize         = 1 << 20
	writesPerCopy     = 4 // within countPeriod, after which a piece is unshared
	countPeriod       = 20 * time.Second
	maxFragments      = 48 // of a piece that is worth unsharing
	fewFragments      = 8  // of a piece that is not worth defragmenting
	preallocationMark = fillmark.HighWater + fillmark.Margin
)
