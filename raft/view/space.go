package view

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Space divides the capacity of one or more disks; see docs/operate/space.md.
type Space struct {
	Live        int64 `json:"live"`
	Reserved    int64 `json:"reserved"`
	Reclaimable int64 `json:"reclaimable"`
	Free        int64 `json:"free"`
}

// SpaceOf returns nil if the server sent none: for a failed disk, or without a leader.
func SpaceOf(s *metapb.Space) *Space {
	if s == nil {
		return nil
	}
	return &Space{s.GetLive(), s.GetReserved(), s.GetReclaimable(), s.GetFree()}
}

// Preallocation is the progress of a preallocated volume. The bytes are those of all replicas.
type Preallocation struct {
	State    string `json:"state"` // waiting, reserving, zeroing or complete
	Total    int64  `json:"total"`
	Reserved int64  `json:"reserved"`
	Ready    int64  `json:"ready"`
}

// preallocationOf returns nil for a thin volume.
func preallocationOf(r *metapb.GetVolumeResponse) *Preallocation {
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
