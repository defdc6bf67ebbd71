package luks

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

// Unlock implements node.Unlocker. It checks and rotates the passphrase even if the volume is
// unlocked already.
func (a *Attacher) Unlock(ctx context.Context, attached node.Device, secret map[string]string, keyID string) (node.Device, error) {
	s, err := a.secretsOf(secret, keyID)
	if err != nil {
		return node.Device{}, err
	}
	if len(secret) == 0 {
		a.cfg.Log.Info("using the default Secret: the request has none, or an empty one", "volume_id", attached.Volume)
	}
	lock, release, err := lockVolume(a.cfg.State, attached.Volume)
	if err != nil {
		return node.Device{}, err
	}
	defer release()
	d, unpin, err := a.pin(attached)
	if err != nil {
		return node.Device{}, err
	}
	defer unpin()
	c, err := a.containerOn(ctx, d, lock)
	if err != nil {
		return node.Device{}, err
	}
	if err := a.unlock(ctx, d, c, s); err != nil {
		return node.Device{}, err
	}
	m, ok := mappingOver(d)
	if !ok {
		return node.Device{}, fmt.Errorf("%w: its decrypted device was removed during the call", block.ErrUnavailable)
	}
	return m.inPlaceOf(d), nil
}

// pin returns an attachment's NBD device and keeps it open until release. Otherwise another volume
// could get its number, and be formatted in its place.
func (a *Attacher) pin(attached node.Device) (d node.Device, release func(), err error) {
	if d, err = Raw(a.cfg.Devices.Find(attached.Volume)); err != nil {
		return d, nil, err
	}
	if release, err = a.host.Hold(d.Path); err != nil {
		return d, nil, err
	}
	held, holdErr := a.host.Inspect(d.Path)
	d, err = Raw(a.cfg.Devices.Find(attached.Volume))
	if holdErr != nil || err != nil || d.Number != held.Number || d.Attachment != attached.Attachment || d.Condition.State == node.Failed {
		release()
		return d, nil, fmt.Errorf("%w: the device was disconnected during the call", block.ErrUnavailable)
	}
	return d, release, nil
}

// containerOn returns a device's container. See "Several nodes" in DESIGN.md.
func (a *Attacher) containerOn(ctx context.Context, d node.Device, lock *os.File) (container, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	shared, err := a.cfg.Volumes.HasOtherAttachment(ctx, d.Volume, d.Attachment)
	return container{path: d.Path, lock: lock, shared: shared, turns: a.turns}, err
}

// unlock ensures that the device has a mapping.
func (a *Attacher) unlock(ctx context.Context, d node.Device, c container, s secrets) error {
	if _, unlocked := mappingOver(d); unlocked {
		return a.recheck(ctx, d, c, s)
	}
	if err := a.removeMappings(ctx, d.Volume); err != nil { // of earlier devices, or incomplete
		return err
	}
	if err := a.ensureHeader(ctx, d, c, s); err != nil {
		return err
	}
	removeTableless(nameOver(d))
	return a.openAndRotate(ctx, d, c, s, func(c container, k keys) (passphrase, error) { return c.open(k, nameOver(d), d.ReadOnly) })
}

// recheck checks and rotates the keys of a volume that has a mapping.
func (a *Attacher) recheck(ctx context.Context, d node.Device, c container, s secrets) error {
	err := a.openAndRotate(ctx, d, c, s, container.verify)
	if errors.Is(err, transit.ErrUnavailable) {
		a.cfg.Log.Warn("key not rewrapped: the volume is unlocked already, and the key service is unavailable", "volume_id", d.Volume, "err", err)
		return nil
	}
	return err
}

// openAndRotate calls open with the keys that may fit. It then leaves the header with the key that
// the secrets ask for.
func (a *Attacher) openAndRotate(ctx context.Context, d node.Device, c container, s secrets, open func(container, keys) (passphrase, error)) error {
	h, err := c.header()
	if err != nil {
		return err
	}
	if h.slots == 0 && s.service != nil { // or a token that cannot be read would count as absent
		return fmt.Errorf("%w: its LUKS2 header cannot be read; nothing was changed: retry, or restore a snapshot", block.ErrIO)
	}
	if c.memory = h.memory; h.memory > turnMemory {
		a.cfg.Log.Warn("a key slot needs more memory than the manual allows for: leave that much free on the node, or replace the slot",
			"volume_id", d.Volume, "slot_kib", h.memory)
	}
	unwrapped, err := s.unwrap(ctx, h.token)
	if err != nil {
		return err
	}
	k := s.keys(unwrapped)
	working, err := open(c, k)
	if errors.Is(err, block.ErrPermission) {
		return s.explain(err, h)
	}
	if err != nil {
		return err
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSOpened, d.Volume.String()); err != nil {
		return err
	}
	switch {
	case s.keyID != "" && working == unwrapped:
		return a.rewrap(ctx, d, c, s, h.token, working)
	case s.keyID != "" && h.foreignToken:
		return fmt.Errorf("%w: token %s of its LUKS2 header belongs to another program: remove it, or use a class without kmsKeyId", block.ErrPrecondition, tokenID)
	case s.keyID != "":
		return a.adopt(ctx, d, c, s, working)
	}
	err = a.rotate(d, c, k, working)
	if err == nil && unwrapped != "" && k.rotates(d, c, working) {
		err = c.removeToken()
	}
	if err != nil {
		return fmt.Errorf("cannot rotate its passphrase: %w", err)
	}
	if outcome := k.rotationOutcome(working, d.ReadOnly, c.shared); outcome != "" {
		a.cfg.Log.Warn(outcome, "volume_id", d.Volume)
	}
	return nil
}
