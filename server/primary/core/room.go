package core

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// room decides when a replica that is out for lack of space tries to resync. An attempt that comes
// too early fills the disk again, or marks the replica in just before its next refusal.
type room struct {
	lacking  bool          // it was marked out, or its last resync failed, because it was full
	full     bool          // ReplicaRecord.Full in the last map
	trimmed  bool          // it has since missed a trim, so a resync may itself free space
	since    time.Duration // when it last ran out
	relapses int           // how often it had run out shortly before
}

const (
	roomPollTicks    = 10 // 2 s between map reads; see awaitsFullFlag
	roomBackoff      = 2 * time.Second
	fullBackoff      = time.Minute
	maxRoomDoublings = 4
	maxTrimDoublings = 9
	forgetRelapses   = time.Hour
)

var errFull = fmt.Errorf("%w: the disk is full", block.ErrNoSpace)

// ranOut records that the replica had no room.
func (r *room) ranOut(now time.Duration) {
	if r.relapses++; r.since == 0 || now-r.since > forgetRelapses {
		r.relapses = 0
	}
	r.lacking, r.trimmed, r.since = true, false, now
}

// observe takes ReplicaRecord.Full from a map. A disk that fell below its high-water mark has room.
func (r *room) observe(full bool) {
	if r.full && !full {
		r.lacking = false
	}
	r.full = full
}

// expected reports whether a resync is worth trying. ReplicaRecord.Full is only a hint: it lags, and
// the missing data may fit above the high-water mark.
func (r *room) expected(now time.Duration) bool {
	switch waited := now - r.since; {
	case !r.lacking:
		return true
	case !r.full:
		return waited >= roomBackoff<<min(r.relapses, maxRoomDoublings)
	case r.trimmed:
		return waited >= roomBackoff<<min(r.relapses, maxTrimDoublings)
	default:
		return waited >= fullBackoff<<min(r.relapses, maxRoomDoublings)
	}
}

// waitsForRoom reports whether a replica's resync is held back because its disk was full.
func (rep *Replica) waitsForRoom() bool { return rep.room.lacking && rep.groups > 0 }

// awaitsFullFlag reports whether the map has to be polled. An event announces that a disk has
// fallen below its high-water mark, but none that it has risen above it.
func (rep *Replica) awaitsFullFlag() bool { return rep.waitsForRoom() && !rep.room.full }
