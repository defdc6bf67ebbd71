package node

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// formatSteps records the calls that make a file system, and fails one of them.
type formatSteps struct {
	Mounter
	Volumes
	failsAt int // counted from 1
	calls   []string
}

func (f *formatSteps) call(name string) error {
	if f.calls = append(f.calls, name); len(f.calls) == f.failsAt {
		return block.ErrIO
	}
	return nil
}

func (f *formatSteps) Try(mount.FileSystem) error { return f.call("try") }

func (f *formatSteps) Format(m mount.Format) error {
	return f.call(map[bool]string{true: "mkfs", false: "overwrite"}[m.Blank])
}

func (f *formatSteps) SetFormat(_ context.Context, _ block.VolumeID, _ block.AttachmentID, to FormatState) error {
	return f.call(map[FormatState]string{FormatStarted: "started", FormatDone: "done"}[to])
}

func TestFormatSteps(t *testing.T) {
	started := Volume{Format: FormatStarted, Allocated: true}
	for name, c := range map[string]struct {
		volume   Volume
		found    string
		readOnly bool
		failsAt  int
		calls    string
		err      error
	}{
		"blank":                     {calls: "started mkfs try done"},
		"the start is not recorded": {failsAt: 1, calls: "started", err: block.ErrIO},
		"mkfs fails":                {failsAt: 2, calls: "started mkfs", err: block.ErrIO},
		"its result does not mount": {failsAt: 3, calls: "started mkfs try", err: block.ErrIO},
		"the end is not recorded":   {failsAt: 4, calls: "started mkfs try done", err: block.ErrIO},
		"blank, read-only":          {readOnly: true, err: block.ErrPrecondition},
		"interrupted, read-only":    {volume: started, readOnly: true, err: block.ErrPrecondition},
		"interrupted, but complete": {volume: started, found: "ext4", calls: "try done"},
		"interrupted midway":        {volume: started, found: "ext4", failsAt: 1, calls: "try started overwrite try done"},
		"interrupted, another type": {volume: started, found: "xfs", calls: "started overwrite try done"},
		"its signature is gone":     {volume: Volume{Format: FormatDone}, err: block.ErrCorrupt},
	} {
		steps := &formatSteps{failsAt: c.failsAt}
		s := &Service{cfg: Config{Mounter: steps, Volumes: steps, Log: slog.New(slog.DiscardHandler)}}
		p, err := decide(c.volume, c.found, mount.Ext4, c.readOnly)
		if err == nil {
			err = s.prepare(t.Context(), c.volume, stageRequest{}, p, mount.FileSystem{})
		}
		if got := strings.Join(steps.calls, " "); got != c.calls || !errors.Is(err, c.err) {
			t.Errorf("%s: got %q, %v; want %q, %v", name, got, err, c.calls, c.err)
		}
	}
}
