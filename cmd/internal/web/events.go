package web

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// eventView is a group of similar events, described by the first.
type eventView struct {
	view.EventGroup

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
	e := view.EventGroupOf(g)
	e.Claim = claim
	return eventView{e, searchable(e.Type, e.Message, e.VolumeName, claim, e.Node, e.Actor)}
}
