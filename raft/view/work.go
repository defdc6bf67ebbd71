package view

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Standby describes a volume that follows the backups of another, or did until its promotion.
type Standby struct {
	Target     string    `json:"target"`
	SourceID   string    `json:"source_id"`
	SourceName string    `json:"source_name"`
	State      string    `json:"state"`              // starting, following, failing, promoting, suspended or promoted
	Backup     string    `json:"backup,omitempty"`   // the applied one; absent before the first complete round
	TakenAt    time.Time `json:"taken_at,omitzero"`  // of that backup
	Snapshot   string    `json:"snapshot,omitempty"` // the name of the snapshot that holds it
	// LagSeconds is the age of that backup; absent after the promotion.
	LagSeconds *int64 `json:"lag_seconds,omitempty"`
	Applying   string `json:"applying,omitempty"` // the backup of a round that is not complete
	Failure    string `json:"failure,omitempty"`
}

func standbyOf(v *metapb.Volume, now time.Time) *Standby {
	l := v.GetLoad()
	s := l.GetStandby()
	if s == nil {
		return nil
	}
	applied := s.GetApplied()
	view := &Standby{
		Target: l.GetTarget(), SourceID: s.GetSourceId(), SourceName: s.GetSourceName(), State: standbyState(l), Backup: applied.GetBackup(),
		TakenAt: Time(applied.GetTakenAt()), Snapshot: applied.GetSnapshotName(), Applying: s.GetApplying().GetBackup(), Failure: l.GetFailure(),
	}
	if applied != nil && v.Loading() {
		lag := int64(max(now.Sub(view.TakenAt), 0).Seconds())
		view.LagSeconds = &lag
	}
	return view
}

func standbyState(l *metapb.Load) string {
	switch {
	case l.GetFinished():
		return "promoted"
	case l.GetSuspended():
		return "suspended"
	case l.GetStandby().GetStopped():
		return "promoting"
	case l.GetFailure() != "":
		return "failing"
	case l.GetStandby().GetApplied() == nil:
		return "starting"
	}
	return "following"
}

// Lag returns the lag for a table, or "-" if there is none.
func (s *Standby) Lag() string {
	if s.LagSeconds == nil {
		return "-"
	}
	return (time.Duration(*s.LagSeconds) * time.Second).String()
}

// Load describes the restore or import that fills, or has filled, a volume.
type Load struct {
	From    string `json:"from"`
	State   string `json:"state"` // loading, filling, failed, suspended or finished
	Loaded  int64  `json:"loaded"`
	Failure string `json:"failure,omitempty"`
}

// The states of a load that listings show differently.
const (
	LoadRunning  = "loading"
	LoadFilling  = "filling" // a live restore
	LoadFinished = "finished"
)

func loadOf(v *metapb.Volume) *Load {
	l := v.GetLoad()
	if l == nil {
		return nil
	}
	view := &Load{From: l.Content(), State: LoadRunning, Loaded: v.Loaded(), Failure: l.GetFailure()}
	switch {
	case v.Filling():
		view.State, view.Loaded = LoadFilling, l.GetOffset()-v.Missing().Bytes()
	case l.GetFinished():
		view.State, view.Loaded = LoadFinished, l.GetOffset()
	case l.GetSuspended():
		view.State = "suspended"
	case l.GetFailure() != "":
		view.State = "failed"
	}
	return view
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
