package replica

import (
	"sync/atomic"
	"time"
)

// A disk counts as shared for sharedFor after it changed volumes minChanges times within that long.
// An occasional request is not worth a neighbour's throughput.
const (
	sharedFor  = time.Second
	minChanges = 4
)

// neighbours notices when several volumes use one disk at a time. A volume that has the disk to
// itself pays two atomic loads per request. The zero value is ready to use.
type neighbours struct {
	used    atomic.Bool          // since the last call of active
	last    atomic.Pointer[seat] // of the latest request
	changes atomic.Uint64        // of last
	// Times are in nanoseconds of the wall clock. A step of it costs at most one wrong second.
	changedAt atomic.Int64 // when changes last reached a multiple of minChanges
	sharedAt  atomic.Int64 // when it last did so within sharedFor of the previous time; 0: long ago
}

// use records a request to a replica.
func (n *neighbours) use(s *seat) {
	if !n.used.Load() {
		n.used.Store(true)
	}
	if n.last.Load() == s {
		return
	}
	if n.last.Swap(s) == nil || n.changes.Add(1)%minChanges != 0 {
		return
	}
	now := time.Now().UnixNano()
	if recent(n.changedAt.Swap(now), now) {
		n.sharedAt.Store(now)
	}
}

// active reports whether any volume has used the disk since the previous call.
func (n *neighbours) active() bool { return n.used.Swap(false) }

func (n *neighbours) shared() bool {
	at := n.sharedAt.Load()
	if at == 0 {
		return false
	}
	return recent(at, time.Now().UnixNano()) || !n.sharedAt.CompareAndSwap(at, 0)
}

func recent(at, now int64) bool { return time.Duration(now-at).Abs() < sharedFor }

// Shared reports whether several volumes have kept using the disk within the last second.
// Their primaries then keep little data in flight.
func (rep *Replica) Shared() bool { return rep.slot.neighbours.shared() }
