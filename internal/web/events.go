package web

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/view"
	"github.com/gabion-storage/gabion/raft/metapb"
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

// eventsReader reads the whole history, newest first.
func (s *site) eventsReader() reader[[]eventView] {
	claims := claimIndex{cluster: s.cluster}
	return func(ctx context.Context) ([]eventView, error) {
		r, err := apiclient.ListEvents(ctx, s.cluster, &metapb.ListEventsRequest{})
		claims.learn(ctx, view.All(func(g *metapb.EventGroup) string { return g.GetFirst().GetVolumeId() }, r.GetGroups()))
		events := view.All(func(g *metapb.EventGroup) eventView { return viewEvent(g, claims.byVolume[g.GetFirst().GetVolumeId()]) }, r.GetGroups())
		slices.Reverse(events)
		return events, err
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

func (s *site) serveEvents(r *http.Request) (reading[pageView[eventView]], error) {
	return serveSearch(r, s.events, func(q search, e eventView) bool { return q.matches(e.text, e.VolumeID) })
}
