// Package luks opens encrypted volumes on a consumer, with cryptsetup and the kernel's dm-crypt.
// DESIGN.md describes formatting, rotation, wrapped keys and their crash behaviour.
package luks

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// Volumes is the metadata of this node's volumes.
type Volumes interface {
	node.Volumes
	// HasOtherAttachment is linearizable. It counts attachments that are being revoked.
	HasOtherAttachment(ctx context.Context, volume block.VolumeID, own block.AttachmentID) (bool, error)
}

// Config configures an Attacher.
type Config struct {
	Devices *kernel.Manager
	Volumes Volumes
	State   string // an existing directory that all processes of this machine share
	// SecretDir holds the default Secret, one file per key. It may be empty or missing.
	SecretDir string
	Log       *slog.Logger
	Faults    *fault.Set // may be nil
}

// Attacher is the node.Attacher over the kernel's NBD devices, and can unlock those of encrypted
// volumes. Calls that run a tool return when the tool exits, even if their context ends first.
type Attacher struct {
	cfg    Config
	host   *mount.Linux
	turns  turns
	logins transit.Logins
}

// New returns an Attacher without accessing the host.
func New(cfg Config) *Attacher {
	return &Attacher{cfg: cfg, host: mount.NewLinux(), turns: newTurns()}
}

// Attach implements node.Attacher.
func (a *Attacher) Attach(ctx context.Context, id block.VolumeID, readOnly bool) (node.Device, error) {
	return decrypted(a.cfg.Devices.Attach(ctx, id, readOnly))
}

// Find implements node.Attacher.
func (a *Attacher) Find(_ context.Context, id block.VolumeID) (node.Device, error) {
	return decrypted(a.cfg.Devices.Find(id))
}

// FindAll is Find for every volume. With an error it still returns the devices that it could read.
func (a *Attacher) FindAll() ([]node.Device, error) {
	all, err := a.cfg.Devices.FindAll()
	list := make([]node.Device, len(all))
	for i, d := range all {
		list[i], _ = decrypted(d, nil)
	}
	return list, err
}

// Raw converts a result of the kernel.Manager. It returns the NBD device, even if that has a mapping.
func Raw(d kernel.Device, err error) (node.Device, error) {
	if err != nil {
		return node.Device{}, err
	}
	return node.Device{
		Volume: d.Volume, Attachment: d.Attachment, Path: d.Path, Number: mount.Number{Major: d.Major, Minor: d.Minor},
		Size: d.Size, ReadOnly: d.ReadOnly, Condition: condition(d.Condition),
	}, nil
}

func condition(c kernel.Condition) node.Condition {
	switch c.Health {
	case kernel.Connected:
		return node.Condition{}
	case kernel.Waiting:
		return node.Condition{State: node.Waiting, Reason: "Disconnected", Message: c.Reason}
	case kernel.Zombie:
		return node.Condition{State: node.Failed, Reason: "StillOpen", Message: c.Reason}
	}
	return node.Condition{State: node.Failed, Reason: "Refused", Message: c.Reason, Lost: c.Lost()}
}

// decrypted is like Raw, but substitutes the device's mapping if it has one.
func decrypted(nbd kernel.Device, err error) (node.Device, error) {
	d, err := Raw(nbd, err)
	if err != nil {
		return d, err
	}
	if m, ok := mappingOver(d); ok {
		return m.inPlaceOf(d), nil
	}
	return d, nil
}

func (m mapping) inPlaceOf(d node.Device) node.Device {
	d.Path, d.Number, d.Size = m.path(), m.number, m.size
	return d
}

// Resize implements node.Attacher.
func (a *Attacher) Resize(ctx context.Context, id block.VolumeID, size int64) (node.Device, error) {
	d, err := Raw(a.cfg.Devices.Find(id))
	if err != nil {
		return d, err
	}
	m, unlocked := mappingOver(d)
	if unlocked && size > 0 {
		size = min(size, block.MaxVolumeSize) + headerSize // the sum cannot overflow
	}
	grown, err := a.cfg.Devices.Resize(ctx, id, size)
	if err == nil && unlocked && m.size < grown.Size-headerSize {
		err = m.grow()
	}
	return decrypted(grown, err)
}

// Detach implements node.Attacher.
func (a *Attacher) Detach(ctx context.Context, id block.VolumeID) error {
	if err := a.removeMappings(ctx, id); err != nil {
		return err
	}
	if err := a.cfg.Devices.Detach(ctx, id); !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return nil
}

// removeMappings removes a volume's mappings. ErrInUse: one is mounted, or that of a working device
// is open.
func (a *Attacher) removeMappings(ctx context.Context, id block.VolumeID) error {
	for _, m := range mappingsIn(sysBlock, id) {
		table, err := a.host.Table()
		if err != nil {
			return err
		}
		if users := append(table.FileSystemOf(m.number), table.NodesOf(m.number)...); len(users) > 0 {
			return fmt.Errorf("%w: %s of volume %s is mounted at %s: unmount it first", block.ErrInUse, m.path(), id, users[0].Point)
		}
		remove := m.remove
		if d, err := Raw(a.cfg.Devices.Find(id)); err == nil && (d.Condition.State == node.Failed || m.name != nameOver(d)) {
			remove = m.removeAtLastClose // it reaches no server, so its users can do no harm
		}
		if err := remove(); err != nil {
			return err
		}
	}
	return nil
}

// Fail implements node.Attacher.
func (a *Attacher) Fail(ctx context.Context, id block.VolumeID, reason string) error {
	var errs []error
	for _, m := range mappingsIn(sysBlock, id) {
		// A bound node does not keep a mapping open, and would lead to the next one with its number.
		table, err := a.host.Table()
		if err == nil && len(table.NodesOf(m.number)) == 0 {
			err = m.removeAtLastClose()
		}
		errs = append(errs, err)
	}
	return errors.Join(append(errs, a.cfg.Devices.Fail(ctx, id, reason))...)
}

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
