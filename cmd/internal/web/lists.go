package web

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const (
	pageSize    = 50
	maxSearch   = 256 // characters
	minIDPrefix = 8   // a shorter word, such as "db", would match ids by chance
)

// search is the parameters q and page of a list.
type search struct {
	words []string // in lower case
	page  int      // from 1
}

func parseSearch(query url.Values) (search, error) {
	text := query.Get("q")
	if utf8.RuneCountInString(text) > maxSearch {
		return search{}, fmt.Errorf("%w: a search has at most %d characters", block.ErrInvalid, maxSearch)
	}
	page, err := strconv.Atoi(cmp.Or(query.Get("page"), "1"))
	if err != nil || page < 1 {
		return search{}, fmt.Errorf("%w: page %.20q: want a number from 1", block.ErrInvalid, query.Get("page"))
	}
	return search{strings.Fields(strings.ToLower(text)), page}, nil
}

// searchable returns the text in which matches looks for words.
func searchable(fields ...string) string { return strings.ToLower(strings.Join(fields, "\n")) }

// matches reports whether each word occurs in text or begins the id.
func (s search) matches(text, id string) bool {
	for _, word := range s.words {
		if !strings.Contains(text, word) && (len(word) < minIDPrefix || !strings.HasPrefix(id, word)) {
			return false
		}
	}
	return true
}

// pageView is one page of a list.
type pageView[T any] struct {
	Rows    []T `json:"rows"`
	Page    int `json:"page"`
	Offset  int `json:"offset"`  // of the first row
	Matches int `json:"matches"` // on all pages
}

// find returns a page of the rows that match, or the last page if the list has shrunk. It holds only
// one page of rows at a time.
func find[T any](all []T, page int, match func(T) bool) pageView[T] {
	out := pageView[T]{Rows: make([]T, 0, pageSize), Page: 1}
	for _, row := range all {
		if !match(row) {
			continue
		}
		if len(out.Rows) == pageSize && out.Page < page {
			out.Rows, out.Page, out.Offset = out.Rows[:0], out.Page+1, out.Matches
		}
		if out.Matches++; len(out.Rows) < pageSize {
			out.Rows = append(out.Rows, row)
		}
	}
	return out
}

// searched answers requests for a page of a cached list. key returns a row's searchable text and id.
func searched[T any](list *cache[[]T], key func(T) (text, id string)) http.HandlerFunc {
	return endpoint(func(r *http.Request) (reading[pageView[T]], error) {
		q, err := parseSearch(r.URL.Query())
		if err != nil {
			return reading[pageView[T]]{}, err
		}
		return derive(list.get(), func(all []T) pageView[T] {
			return find(all, q.page, func(row T) bool { return q.matches(key(row)) })
		}), nil
	})
}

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

// maxGroupMembers bounds the members in a row. A search finds all.
const maxGroupMembers = 8

type groupRow struct {
	ID      string        `json:"id"`
	Name    string        `json:"name"`
	TakenAt time.Time     `json:"taken_at,omitzero"` // zero: it is being taken
	Members []groupMember `json:"members"`
	Count   int           `json:"count"`   // of all members
	Omitted []string      `json:"omitted"` // the first volumes that a partial group lacks
	Size    uint32        `json:"size"`    // members and omitted volumes

	text string // see searchable
}

type groupMember struct {
	SnapshotID string `json:"snapshot_id"`
	Source     string `json:"source"` // its claim, or else its name
}

// readGroups returns the group snapshots, newest first.
func (s *site) readGroups(ctx context.Context) ([]groupRow, error) {
	var members []*metapb.Volume
	err := apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{Snapshots: true, MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
		for _, v := range page.GetVolumes() {
			if v.GetSource().GetGroup() != nil {
				members = append(members, v)
			}
		}
	})
	if err != nil || len(members) == 0 {
		return []groupRow{}, err
	}
	groups := apiclient.Groups(members)
	slices.SortStableFunc(groups, func(a, b []*metapb.Volume) int { return cmp.Compare(b[0].GetCreatedAt(), a[0].GetCreatedAt()) })
	claims := s.inventory.within(listingTimeout).value().claims
	return view.All(func(members []*metapb.Volume) groupRow { return viewGroup(members, claims) }, groups), nil
}

func viewGroup(members []*metapb.Volume, claims map[string]string) groupRow {
	g := members[0].GetSource().GetGroup()
	row := groupRow{
		ID: g.GetId(), Name: g.GetName(), TakenAt: view.GroupOf(members).TakenAt,
		Count: len(members), Omitted: head(g.GetOmitted(), maxGroupMembers), Size: g.GetSize(),
	}
	words := append([]string{row.Name}, g.GetOmitted()...)
	for _, m := range members {
		name, claim := m.GetSource().GetVolumeName(), claims[m.GetSource().GetVolumeId()]
		row.Members, words = append(row.Members, groupMember{m.GetId(), cmp.Or(claim, name)}), append(words, name, claim)
	}
	row.Members, row.text = head(row.Members, maxGroupMembers), searchable(words...)
	return row
}
