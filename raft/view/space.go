package view

import "github.com/gabion-storage/gabion/raft/metapb"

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
