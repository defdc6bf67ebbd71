package cli

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// loadView describes the restore or import that fills, or has filled, a volume.
type loadView struct {
	From    string `json:"from"`
	State   string `json:"state"` // loading, failed, suspended or finished
	Loaded  int64  `json:"loaded"`
	Failure string `json:"failure,omitempty"`
}

// The states of a load that listings show differently.
const (
	loadRunning  = "loading"
	loadFinished = "finished"
)

func viewLoad(v *metapb.Volume) *loadView {
	l := v.GetLoad()
	if l == nil {
		return nil
	}
	view := &loadView{From: l.Content(), State: loadRunning, Loaded: v.Loaded(), Failure: l.GetFailure()}
	switch {
	case l.GetFinished():
		view.State, view.Loaded = loadFinished, l.GetOffset()
	case l.GetSuspended():
		view.State = "suspended"
	case l.GetFailure() != "":
		view.State = "failed"
	}
	return view
}

// sizeCell returns a volume's size for a listing. It marks a volume that is not loaded yet, in one
// word, so that columns can still be counted. l may be nil.
func (l *loadView) sizeCell(size int64) string {
	if l == nil || l.State == loadFinished {
		return block.FormatSize(size)
	}
	return fmt.Sprintf("%s(%s)", block.FormatSize(size), choose(l.State == loadRunning, l.State, "load-"+l.State))
}
