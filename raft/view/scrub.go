package view

import (
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Checksums and scrubs as -o json shows them.
type (
	Integrity struct {
		Checksums string `json:"checksums"`       // on, off or adding
		Scrub     *Scrub `json:"scrub,omitempty"` // running
		LastScrub *Scrub `json:"last_scrub,omitempty"`
	}
	Scrub struct {
		ID         uint64    `json:"id"`
		Manual     bool      `json:"manual"` // an operator started or joined it
		StartedAt  time.Time `json:"started_at,omitzero"`
		FinishedAt time.Time `json:"finished_at,omitzero"`
		Done       int64     `json:"done"`     // the part of Total that it has passed
		Total      int64     `json:"total"`    // bytes in allocated extent groups
		Checked    int64     `json:"checked"`  // bytes of data, counted once and without zeros
		Repaired   int64     `json:"repaired"` // blocks, counted per replica
		Lost       int64     `json:"lost"`
		Conflicts  int64     `json:"conflicts"`
		Damaged    []Damage  `json:"damaged"` // the first ranges with lost or conflicting blocks
		Partial    bool      `json:"partial"` // some replicas were not verified or compared
	}
	Damage struct {
		Offset int64 `json:"offset"`
		Length int64 `json:"length"`
	}
)

// The states of a volume's checksums.
const (
	ChecksumsOn     = "on"
	ChecksumsOff    = "off"
	ChecksumsAdding = "adding" // older data has none until a scrub is complete
)

func integrityOf(r *metapb.GetVolumeResponse) Integrity {
	state := r.GetVolume().GetIntegrity()
	view := Integrity{ChecksumsOn, ScrubOf(state.GetRunning()), ScrubOf(state.GetLast())}
	switch {
	case !r.GetVolume().GetPolicy().WantsChecksums():
		view.Checksums = ChecksumsOff
	case !state.GetComplete():
		view.Checksums = ChecksumsAdding
	}
	return view
}

// ScrubOf converts a scrub. It keeps nil.
func ScrubOf(s *metapb.Scrub) *Scrub {
	if s == nil {
		return nil
	}
	return &Scrub{
		ID: s.GetId(), Manual: s.GetManual(), StartedAt: Time(s.GetStartedAt()), FinishedAt: Time(s.GetFinishedAt()),
		Done: s.GetBytesDone(), Total: s.GetBytesTotal(), Checked: s.GetChecked(),
		Repaired: s.GetRepaired(), Lost: s.GetLost(), Conflicts: s.GetConflicts(), Partial: s.GetPartial(),
		Damaged: All(func(r *metapb.ByteRange) Damage { return Damage{r.GetOffset(), r.GetLength()} }, s.GetDamaged()),
	}
}
