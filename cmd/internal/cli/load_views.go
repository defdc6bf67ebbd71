package cli

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// loadView describes the restore or import that fills, or has filled, a volume.
type loadView struct {
	From    string `json:"from"`
	State   string `json:"state"` // loading, failed, suspended or finished
	Loaded  int64  `json:"loaded"`
	Failure string `json:"failure,omitempty"`
}

func viewLoad(v *metapb.Volume) *loadView {
	l := v.GetLoad()
	if l == nil {
		return nil
	}
	view := &loadView{From: l.Content(), State: "loading", Loaded: v.Loaded(), Failure: l.GetFailure()}
	switch {
	case l.GetFinished():
		view.State, view.Loaded = "finished", l.GetOffset()
	case l.GetSuspended():
		view.State = "suspended"
	case l.GetFailure() != "":
		view.State = "failed"
	}
	return view
}

// loadState describes an unfinished load in a table's cell. It is empty for any other volume.
func loadState(v *metapb.Volume) string {
	if !v.Loading() {
		return ""
	}
	if l := viewLoad(v); l.State != "loading" {
		return "(load " + l.State + ")"
	}
	return fmt.Sprintf("(loading, %d%%)", percent(v.Loaded(), v.GetSize()))
}
