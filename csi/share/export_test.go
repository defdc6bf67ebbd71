package share

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
)

// failedDevice is an Attacher whose device has failed for a reason.
type failedDevice struct {
	node.Attacher
	reason string
}

func (f failedDevice) Find(context.Context, block.VolumeID) (node.Device, error) {
	return node.Device{Condition: node.Condition{State: node.Failed, Reason: f.reason}}, nil
}

func TestOnlyAStageMayDetachTheDevice(t *testing.T) {
	for _, c := range []struct {
		reason       string
		staged, ends bool
	}{{"StillOpen", false, false}, {"StillOpen", true, true}, {"Refused", false, true}} {
		synctest.Test(t, func(t *testing.T) {
			e := &export{cfg: &Config{Devices: failedDevice{reason: c.reason}}, attachment: block.AttachmentID{}.String()}
			e.ctx, e.end = context.WithCancelCause(t.Context())
			e.staged.Store(c.staged)
			go e.watchDevice()
			time.Sleep(deviceTimeout / 2)
			if cause := context.Cause(e.ctx); (cause != nil) != c.ends {
				t.Errorf("%+v: the export has ended with %v", c, cause)
			}
		})
	}
}

func TestTimeoutBetweenStagesReportsTheirError(t *testing.T) {
	stageErr := errors.New("the key service is unreachable")
	for staged, want := range map[bool]error{false: stageErr, true: errUnfit} {
		synctest.Test(t, func(t *testing.T) {
			e := &export{cfg: &Config{Devices: failedDevice{}}, attachment: "another", stageErr: stageErr}
			e.ctx, e.end = context.WithCancelCause(t.Context())
			e.staged.Store(staged)
			if e.watchDevice(); !errors.Is(context.Cause(e.ctx), want) {
				t.Errorf("staged is %t, and the export has ended with %v", staged, context.Cause(e.ctx))
			}
		})
	}
}
