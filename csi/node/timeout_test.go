package node_test

import (
	"context"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/node"
)

// A call that hangs on a device without a server says so, and so does the call queued behind it.
func TestTimeoutNamesTheWaitingDevice(t *testing.T) {
	const cause = "connection refused"
	r := newRig(t)
	s := r.use(r.vols.Add(GiB))
	r.must(r.stage(s))
	r.host.SetDevice(s.id, func(d *node.Device) { d.Condition = node.Condition{State: node.Waiting, Message: cause} })
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r.restart(func(step string, _ int, _ bool) error {
		if step == "unmount" {
			cancel()
			<-t.Context().Done()
		}
		return nil
	})
	_, err := r.svc.NodeUnstageVolume(ctx, &csispec.NodeUnstageVolumeRequest{VolumeId: s.id.String(), StagingTargetPath: s.staging})
	r.refused(err, context.Canceled, cause)
	r.refused(r.stageWithin(ctx, s), driver.ErrPending, cause)
}
