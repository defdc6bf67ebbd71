package view

import (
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
