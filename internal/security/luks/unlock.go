package luks

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// maxUnlocking bounds the memory of concurrent key derivations.
	maxUnlocking = 4
	// maxTurn ends the turn of a call that waits for a server or for space, so that it cannot block
	// the other volumes.
	maxTurn = 30 * time.Second
)

// Unlock implements node.Unlocker. It checks and rotates the passphrase even if the volume is
// unlocked already.
func (a *Attacher) Unlock(ctx context.Context, attached node.Device, secret map[string]string) (node.Device, error) {
	k, err := a.keysOf(secret)
	if err != nil {
		return node.Device{}, err
	}
	if len(secret) == 0 {
		a.cfg.Log.Info("using the default Secret: the request has none, or an empty one", "volume_id", attached.Volume)
	}
	defer a.takeTurn()()
	lock, release, err := lockVolume(a.cfg.State, attached.Volume)
	if err != nil {
		return node.Device{}, err
	}
	defer release()
	d, unpin, err := a.pin(ctx, attached)
	if err != nil {
		return node.Device{}, err
	}
	defer unpin()
	c, err := a.containerOn(ctx, d, lock)
	if err != nil {
		return node.Device{}, err
	}
	if err := a.unlock(ctx, d, c, k); err != nil {
		return node.Device{}, err
	}
	m, ok := mappingOver(d)
	if !ok {
		return node.Device{}, fmt.Errorf("%w: its decrypted device was removed during the call", block.ErrUnavailable)
	}
	return m.inPlaceOf(d), nil
}

// takeTurn waits until fewer than maxUnlocking calls have a turn.
func (a *Attacher) takeTurn() (end func()) {
	a.unlocking <- struct{}{}
	leave := sync.OnceFunc(func() { <-a.unlocking })
	expiry := time.AfterFunc(maxTurn, leave)
	return func() { expiry.Stop(); leave() }
}

// keysOf uses the default Secret only for a request without one, so that a mistyped key in a
// claim's Secret does not select the default passphrase.
func (a *Attacher) keysOf(secret map[string]string) (_ keys, err error) {
	if len(secret) == 0 {
		if secret, err = readSecretDir(a.cfg.SecretDir); err != nil {
			return nil, err
		}
	}
	return parseKeys(secret)
}

// pin returns an attachment's NBD device and keeps it open until release. Otherwise another volume
// could get its number, and be formatted in its place.
func (a *Attacher) pin(ctx context.Context, attached node.Device) (d node.Device, release func(), err error) {
	if d, err = a.cfg.Devices.Find(ctx, attached.Volume); err != nil {
		return d, nil, err
	}
	if release, err = a.host.Hold(d.Path); err != nil {
		return d, nil, err
	}
	held, holdErr := a.host.Inspect(d.Path)
	d, err = a.cfg.Devices.Find(ctx, attached.Volume)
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
	return container{path: d.Path, lock: lock, shared: shared}, err
}

func (a *Attacher) unlock(ctx context.Context, d node.Device, c container, k keys) error {
	working, err := a.open(ctx, d, c, k)
	if err != nil {
		return err
	}
	if err := a.cfg.Faults.Hit("luks.opened", d.Volume.String()); err != nil {
		return err
	}
	if err := a.rotate(d, c, k, working); err != nil {
		return fmt.Errorf("cannot rotate its passphrase: %w", err)
	}
	if outcome := k.rotationOutcome(d.ReadOnly, c.shared); outcome != "" {
		a.cfg.Log.Warn(outcome, "volume_id", d.Volume)
	}
	return nil
}

// open ensures that the device has a mapping, and returns the passphrase that works.
func (a *Attacher) open(ctx context.Context, d node.Device, c container, k keys) (passphrase, error) {
	if _, unlocked := mappingOver(d); unlocked {
		return c.verify(k)
	}
	if err := a.removeMappings(ctx, d.Volume); err != nil { // of earlier devices, or incomplete
		return "", err
	}
	if err := a.ensureHeader(ctx, d, c, k.current()); err != nil {
		return "", err
	}
	removeTableless(nameOver(d))
	return c.open(k, nameOver(d), d.ReadOnly)
}
