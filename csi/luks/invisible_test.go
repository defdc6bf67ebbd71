package luks

import (
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestInvisibleBytesGetNoNewKeySlot(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	err := r.ensureHeader(t.Context(), r.device, r.container, secrets{passphrases: keys{"old "}})
	if !errors.Is(err, block.ErrInvalid) || r.volumes.Get(r.device.Volume).Format != node.FormatNone {
		t.Fatalf("a new volume: %v", err)
	}

	testkit.Check(t, r.container.format("old ")) // as an earlier release did
	r.volumes.Set(r.device.Volume, func(v *node.Volume) { v.Format, v.Allocated = node.FormatDone, true })
	testkit.Check(t, r.ensureHeader(t.Context(), r.device, r.container, secrets{passphrases: keys{"old "}}))
	k := keys{"new\u200b", "old "}
	testkit.Check(t, r.rotate(r.device, r.container, k, "old "))
	if working, err := r.verify(k); working != "old " || !strings.Contains(k.rotationOutcome(working, false, false), "not rotated") {
		t.Errorf("it was rotated, or does not say otherwise: %v", err)
	}
	if _, err := r.verify(k[:1]); !errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), "invisible bytes") {
		t.Errorf("a wrong passphrase: %v", err)
	}
}

// An earlier release may have been killed between the two steps of a rotation.
func TestInvisibleBytesWithAKeySlotStillRevoke(t *testing.T) {
	t.Parallel()
	r, k := newRig(t), keys{"new ", "old"}
	testkit.Check(t, r.container.format("old"))
	testkit.Check(t, r.add("old", "new "))
	testkit.Check(t, r.rotate(r.device, r.container, k, "new "))
	if _, err := r.verify(k.previous()); !errors.Is(err, block.ErrPermission) {
		t.Errorf("the previous passphrase: %v", err)
	}
	if _, err := r.verify(k); err != nil || !strings.HasPrefix(k.rotationOutcome("new ", false, false), "passphrase rotated") {
		t.Errorf("it was not rotated, or does not say so: %v", err)
	}
}
