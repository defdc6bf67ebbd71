package view

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Group is a group snapshot as -o json shows it.
type Group struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	TakenAt   time.Time `json:"taken_at,omitzero"`
	Pending   bool      `json:"pending,omitempty"`
	Flushed   bool      `json:"flushed"`           // all of its snapshots are
	Omitted   []string  `json:"omitted,omitempty"` // the volumes that a partial group lacks
	Snapshots []Volume  `json:"snapshots"`
}

// GroupOf converts the members of a group snapshot, of which there is at least one.
func GroupOf(members []*metapb.Volume) Group {
	from := members[0].GetSource()
	g := Group{ID: from.GetGroup().GetId(), Name: from.GetGroup().GetName(), Pending: from.GetPending(), Snapshots: All(VolumeOf, members)}
	g.Omitted = from.GetGroup().GetOmitted()
	if !g.Pending {
		g.TakenAt = Time(from.GetTakenAt())
	}
	g.Flushed = !slices.ContainsFunc(g.Snapshots, func(s Volume) bool { return !s.Source.Flushed })
	return g
}
