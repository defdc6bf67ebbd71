package succession

import (
	"cmp"
	"slices"
	"time"
)

// Position is a place in a cluster's log. It is zero where a record has none.
type Position struct {
	Epoch uint64 `json:"epoch"`
	Index uint64 `json:"index"`
}

// IsZero reports whether the position is unknown.
func (p Position) IsZero() bool { return p == Position{} }

// Compare orders two positions of one cluster.
func (p Position) Compare(other Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, other.Epoch), cmp.Compare(p.Index, other.Index))
}

// Place is what a backup records about its place in a history. Earlier releases record none.
type Place struct {
	Position Position `json:"position,omitzero"` // of the request for its snapshot
	// Follows is the latest date of the volume's backups without a position that existed before this
	// one, if that is after its own date.
	Follows time.Time `json:"follows,omitzero"`
	// FormerClaim is the NAMESPACE/NAME that the volume had lost to another.
	FormerClaim string `json:"former_claim,omitempty"`
}

// Moment is all that orders a backup.
type Moment struct {
	Volume  string
	TakenAt time.Time
	Place
}

// Sort orders backups, the oldest first. No other function decides which backup of a volume is the
// newer one. Dates only place the backups without a position, and interleave volumes. It is stable.
func Sort[T any](backups []T, momentOf func(T) Moment) {
	type ranked struct {
		Moment // TakenAt becomes a date that agrees with the positions
		index  int
	}
	ranks := make([]ranked, len(backups))
	for i, b := range backups {
		ranks[i] = ranked{momentOf(b), i}
	}
	byPosition := func(a, b ranked) int { return cmp.Or(a.Position.Compare(b.Position), cmp.Compare(a.index, b.index)) }
	slices.SortFunc(ranks, byPosition)
	next := map[string]time.Time{} // by volume: the date of the following backup
	for i := len(ranks) - 1; i >= 0 && !ranks[i].Position.IsZero(); i-- {
		r := &ranks[i]
		if r.Follows.After(r.TakenAt) {
			r.TakenAt = r.Follows
		}
		if limit, ok := next[r.Volume]; ok && limit.Before(r.TakenAt) {
			r.TakenAt = limit
		}
		next[r.Volume] = r.TakenAt
	}
	slices.SortFunc(ranks, func(a, b ranked) int { return cmp.Or(a.TakenAt.Compare(b.TakenAt), byPosition(a, b)) })
	unsorted := slices.Clone(backups)
	for i, r := range ranks {
		backups[i] = unsorted[r.index]
	}
}
