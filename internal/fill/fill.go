// Package fill has the marks up to which Gabion fills a disk. The Raft leader and the disks share
// them. See raft/internal/space/DESIGN.md.
package fill

import "time"

// The marks, as used fractions of a disk's capacity. Only the writes of clients go beyond the last.
const (
	// LowWater is where work stops that only makes a volume faster.
	LowWater = 0.80
	// HighWater is the most that a disk should hold permanently. Above it, data moves away.
	HighWater = 0.90
	// Limit is where all of Gabion's own work stops.
	Limit = 0.98
)

// Margin is how far below its mark new work must fit, because its size is an estimate.
const Margin = 0.02

// Bytes returns the bytes that fill a disk of the given capacity to a mark.
func Bytes(capacity int64, mark float64) int64 { return int64(mark * float64(capacity)) }

// ShortLife is the age below which a clone may be only a working copy. A data mover that runs every
// night deletes its clone within that time.
const ShortLife = 24 * time.Hour
