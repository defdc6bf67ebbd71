// Package luks opens encrypted volumes on a consumer, with cryptsetup and the kernel's dm-crypt.
// DESIGN.md describes formatting, rotation, wrapped keys and their crash behaviour.
package luks

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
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
