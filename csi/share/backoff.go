package share

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// holdOff is how long a node lets others try after its own export has not worked.
	holdOff = 10 * time.Second
	// maxHoldOff limits that time while the file system keeps failing.
	maxHoldOff = 160 * time.Second
	// stableAfter is how long a file system must work for its earlier failures to be forgotten.
	stableAfter = 10 * time.Minute
)

// backOff decides when a node offers to export a volume again.
type backOff struct {
	until time.Time
	next  time.Duration // the pause after the file system's next failure
}

// fail records why an export has not worked. A file system is checked at once after its first
// stop, and the pauses then double.
func (b *backOff) fail(cause error, now time.Time) {
	corrupt := errors.Is(cause, block.ErrCorrupt) // found by a check, which can itself outlast stableAfter
	if !corrupt && now.Sub(b.until) > stableAfter {
		b.next = 0
	}
	pause := holdOff
	if corrupt || errors.Is(cause, errStopped) {
		if pause = b.next; corrupt {
			pause = max(pause, holdOff)
		}
		b.next = min(max(2*pause, holdOff), maxHoldOff)
	}
	b.until = now.Add(pause)
}

func (b *backOff) over(now time.Time) bool { return !now.Before(b.until) }
