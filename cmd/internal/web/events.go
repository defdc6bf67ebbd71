package web

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// eventView is a group of similar events, described by the first.
type eventView struct {
	Key      string    `json:"key"`
	Time     time.Time `json:"time"`
	LastTime time.Time `json:"last_time,omitzero"`
	Count    int64     `json:"count"`
	Type     string    `json:"type"`
	Message  string    `json:"message"`
	VolumeID string    `json:"volume_id,omitempty"`
	Volume   string    `json:"volume,omitempty"`
	Claim    string    `json:"claim,omitempty"`
	Several  bool      `json:"several_volumes,omitempty"` // the others do not all concern Volume
	Server   string    `json:"server,omitempty"`
	Actor    string    `json:"actor,omitempty"`

	text string // see searchable
}

// eventsReader reads the whole history, newest first. The overview polls it, so it asks for the
// inventory only until that is newer than every volume in the history.
func (s *site) eventsReader() reader[[]eventView] {
	var claims map[string]string // by volume id; it keeps those of purged volumes
	var newIDAt time.Time
	return func(ctx context.Context) ([]eventView, error) {
		r, err := s.Cluster.ListEvents(ctx, &metapb.ListEventsRequest{})
		if err != nil {
			return nil, err
		}
		mentioned := map[string]string{}
		for _, g := range r.GetGroups() {
			id := g.GetFirst().GetVolumeId()
			if _, seen := claims[id]; !seen && id != "" {
				newIDAt = time.Now()
			}
			mentioned[id] = claims[id]
		}
		known := s.inventory.peek().value()
		if known.began.Before(newIDAt) {
			known = s.inventory.within(listingTimeout).value() // events must also show without a leader
		}
		claims = mentioned
		for id, claim := range claims {
			claims[id] = cmp.Or(known.claims[id], claim)
		}
		events := view.All(func(g *metapb.EventGroup) eventView { return viewEvent(g, claims[g.GetFirst().GetVolumeId()]) }, r.GetGroups())
		slices.Reverse(events)
		return events, nil
	}
}

func viewEvent(g *metapb.EventGroup, claim string) eventView {
	e := view.EventOf(g.GetFirst())
	return eventView{
		Key: fmt.Sprintf("%d.%d", e.Index, e.Ordinal), Time: e.Time, LastTime: view.Time(g.GetLastTime()), Count: g.GetCount(),
		Type: e.Type, Message: e.Message, VolumeID: e.VolumeID, Volume: e.VolumeName, Server: e.Node, Actor: e.Actor,
		Claim: claim, Several: g.GetSeveralVolumes(), text: searchable(e.Type, e.Message, e.VolumeName, claim, e.Node, e.Actor),
	}
}
