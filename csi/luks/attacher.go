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
)

// Volumes is the metadata of this node's volumes.
type Volumes interface {
	node.Volumes
	// HasOtherAttachment is linearizable. It counts attachments that are being revoked.
	HasOtherAttachment(ctx context.Context, volume block.VolumeID, own block.AttachmentID) (bool, error)
}

// Config configures an Attacher.
type Config struct {
	Devices node.Attacher // the NBD devices
	Volumes Volumes
	State   string // an existing directory that all processes of this machine share
	// SecretDir holds the default Secret, one file per key. It may be empty or missing.
	SecretDir string
	Log       *slog.Logger
	Faults    *fault.Set // may be nil
}

// Attacher is a node.Attacher that can unlock encrypted volumes. It passes other volumes through.
// Calls that run a tool return when the tool exits, even if their context ends first.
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
func (a *Attacher) Find(ctx context.Context, id block.VolumeID) (node.Device, error) {
	return decrypted(a.cfg.Devices.Find(ctx, id))
}

func decrypted(d node.Device, err error) (node.Device, error) {
	if err != nil {
		return d, err
	}
	return Decrypted(d), nil
}

// Decrypted substitutes an NBD device's mapping, if it has one.
func Decrypted(d node.Device) node.Device {
	if m, ok := mappingOver(d); ok {
		return m.inPlaceOf(d)
	}
	return d
}

func (m mapping) inPlaceOf(d node.Device) node.Device {
	d.Path, d.Number, d.Size = m.path(), m.number, m.size
	return d
}

// Resize implements node.Attacher.
func (a *Attacher) Resize(ctx context.Context, id block.VolumeID, size int64) (node.Device, error) {
	d, err := a.cfg.Devices.Find(ctx, id)
	if err != nil {
		return d, err
	}
	m, unlocked := mappingOver(d)
	if unlocked && size > 0 {
		size = min(size, block.MaxVolumeSize) + headerSize // the sum cannot overflow
	}
	d, err = a.cfg.Devices.Resize(ctx, id, size)
	if err == nil && unlocked && m.size < d.Size-headerSize {
		err = m.grow()
	}
	return decrypted(d, err)
}

// Detach implements node.Attacher.
func (a *Attacher) Detach(ctx context.Context, id block.VolumeID) error {
	if err := a.removeMappings(ctx, id); err != nil {
		return err
	}
	return a.cfg.Devices.Detach(ctx, id)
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
		if d, err := a.cfg.Devices.Find(ctx, id); err == nil && (d.Condition.State == node.Failed || m.name != nameOver(d)) {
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
