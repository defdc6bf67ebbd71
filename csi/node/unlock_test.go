package node_test

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/node/nodetest"
	"github.com/gabion-storage/gabion/internal/block"
)

// transparent unlocks a device by returning it as it is.
type transparent struct{ node.Attacher }

func (transparent) Unlock(_ ctx, d node.Device, _ map[string]string, _ string) (node.Device, error) {
	return d, nil
}

func TestFailedUnlockLeavesNothingStaged(t *testing.T) {
	r := newRig(t)
	s := r.use(r.vols.Add(GiB))
	r.vols.Set(s.id, func(v *node.Volume) { v.Encrypted = true })
	for _, s.raw = range []bool{false, true} {
		r.refused(r.stage(s), block.ErrPrecondition, "cannot unlock")
		r.clean(s)
	}
}

func TestServerCannotTurnEncryptionOff(t *testing.T) {
	r := newRig(t)
	s := r.use(r.vols.Add(GiB))
	for _, s.volume = range []map[string]string{{driver.EncryptedKey: "true"}, {"kmsKeyId": "k"}} {
		for _, s.raw = range []bool{false, true} {
			r.refused(r.stage(s), block.ErrPrecondition, "describes it as unencrypted")
			r.clean(s)
		}
	}
}

// keyless cannot reach the key service.
type keyless struct{ node.Attacher }

func (keyless) Unlock(_ ctx, _ node.Device, _ map[string]string, keyID string) (node.Device, error) {
	return node.Device{}, fmt.Errorf("%w: no service for %s", block.ErrUnavailable, keyID)
}

func TestKMSKeyNeverFallsBackToAPassphrase(t *testing.T) {
	r := newRig(t)
	s := r.use(r.vols.Add(GiB))
	r.vols.Set(s.id, func(v *node.Volume) { v.Encrypted = true })
	s.volume = map[string]string{"kmsKeyId": "volumes"}
	s.context = map[string]string{driver.AttachmentKey: "kms:" + r.vols.Get(s.id).Attachment.String()}
	r.svc = r.serviceWith(keyless{r.plugin})
	r.refused(r.stage(s), block.ErrUnavailable, "no service for volumes")
	r.clean(s)
}

func TestNoiseIsFormattedOnlyBeforeFirstUse(t *testing.T) {
	r := newRig(t)
	s := r.use(r.vols.Add(GiB))
	r.restart(func(step string, _ int, after bool) error {
		if step == "probe" && after { // the fake host takes any foreign signature for data
			r.host.Do(s.id, func(d *nodetest.Disk) { d.Type = "" })
		}
		return nil
	})
	r.svc = r.serviceWith(transparent{r.plugin})
	stageIn := func(state node.FormatState) error {
		r.vols.Set(s.id, func(v *node.Volume) { v.Encrypted, v.Format = true, state })
		r.host.Do(s.id, func(d *nodetest.Disk) { d.Type = "partition table atari" })
		return r.stage(s)
	}
	r.refused(stageIn(node.FormatDone), block.ErrPrecondition, "never overwritten")
	r.must(stageIn(node.FormatStarted))
}
