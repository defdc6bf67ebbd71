package view

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Preallocation is the progress of a preallocated volume. The bytes are those of all replicas.
type Preallocation struct {
	State    string `json:"state"` // waiting, reserving, zeroing or complete
	Total    int64  `json:"total"`
	Reserved int64  `json:"reserved"`
	Ready    int64  `json:"ready"`
}

// PreallocationOf returns nil for a thin volume.
func PreallocationOf(r *metapb.GetVolumeResponse) *Preallocation {
	from := r.GetPreallocation()
	if from.GetTotal() == 0 {
		return nil
	}
	p := &Preallocation{State: "complete", Total: from.GetTotal(), Reserved: from.GetReserved(), Ready: from.GetReady()}
	switch {
	case r.GetAllocatedExtents() == 0:
		p.State = "waiting"
	case p.Reserved < p.Total:
		p.State = "reserving"
	case p.Ready < p.Total:
		p.State = "zeroing"
	}
	return p
}

// String describes the progress, or returns "" for a thin volume.
func (p *Preallocation) String() string {
	switch {
	case p == nil:
		return ""
	case p.State == "waiting":
		return "waiting for the first write"
	}
	return fmt.Sprintf("%s: %d%% reserved, %d%% ready", p.State, 100*p.Reserved/p.Total, 100*p.Ready/p.Total)
}
