package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// stage attaches a volume and mounts it at the staging path.
func (s *Service) stage(f *flight, r stageRequest) error {
	now, err := s.look(f.ctx, r.id)
	if err != nil {
		return err
	}
	staged, err := s.staged(f, now, r)
	if staged || err != nil {
		return err
	}
	v, err := s.describe(f.ctx, r)
	if err != nil {
		return err
	}
	r.readOnly = r.readOnly || v.ReadOnly
	undo := &undo{s: s, id: r.id}
	dev, err := s.attach(f, now, r, v)
	if err != nil {
		undo.run() // a failed attach may leave an unresponsive or unreadable device
		return fmt.Errorf("volume %s: %w", r.id, err)
	}
	if err := s.show(f, dev, v, r, undo); err != nil {
		undo.run()
		return fmt.Errorf("volume %s on %s: %w", r.id, dev.Path, err)
	}
	s.cfg.Log.Info("volume staged", "volume_id", r.id, "device", dev.Path, "staging", r.point)
	return nil
}

// show performs the steps of stage that follow the attach.
func (s *Service) show(f *flight, dev Device, v Volume, r stageRequest, undo *undo) (err error) {
	// The call cannot be cancelled from here on: opening or reading an unresponsive device blocks,
	// and mkfs and fsck must run to completion.
	if err := f.commit(); err != nil {
		return err
	}
	switch {
	case v.Encrypted:
		if dev, v, err = s.unlock(f.ctx, dev, r); err != nil {
			return err
		}
	case r.encrypted:
		return fmt.Errorf("%w: it was created encrypted, but the storage cluster describes it as unencrypted: check the PersistentVolume and the servers",
			block.ErrPrecondition)
	case len(r.secret) > 0:
		s.cfg.Log.Warn("ignoring the node-stage secret: the volume is not encrypted", "volume_id", r.id)
	}
	release, err := s.hold(f.ctx, dev, v, r)
	if err != nil {
		return err
	}
	defer release()
	if r.readOnly {
		// An interrupted call may have left a layer. If one that is still open claims this device,
		// the probe reports it.
		if err := s.cfg.Mounter.ReleaseLayers(r.id); err != nil && !errors.Is(err, block.ErrInUse) {
			return err
		}
	}
	if r.raw {
		return s.stageBlock(f, dev, v, r, undo)
	}
	return s.stageFilesystem(f, dev, v, r, undo)
}

// unlock returns an encrypted volume's decrypted device and its new format state.
func (s *Service) unlock(ctx context.Context, attached Device, r stageRequest) (Device, Volume, error) {
	dev, err := s.cfg.Attacher.Unlock(ctx, attached, r.secret, r.kmsKeyID)
	if err != nil {
		return Device{}, Volume{}, err
	}
	r.attachment = attached.Attachment
	v, err := s.describe(ctx, r)
	return dev, v, err
}

// restage is the remedy for problems that only unstaging resolves.
const restage = "unstage it first by deleting the pods on this node that use it"

// staged reports whether the volume is staged exactly as requested. It returns an error if the
// volume is staged differently and in use. Unused leftovers count as not staged, because a kubelet
// that restarts between unpublish and unstage never unstages.
func (s *Service) staged(f *flight, now facts, r stageRequest) (bool, error) {
	fs, mounted := now.table.At(r.point)
	node, bound := now.table.At(r.marker())
	if bound && node.Orphaned() && len(now.table.OrphansOf(node.Node)) == 1 {
		return false, s.clear(f, r.marker()) // its device is gone, and no pod uses the node
	}
	if !mounted && !bound {
		if users := now.users(); len(users) > 0 {
			return false, fmt.Errorf("%w: volume %s is in use at %s and not staged at %s", block.ErrInUse, r.id, users[0].Point, r.point)
		}
		return false, nil
	}
	unstage := func(why string) error {
		return fmt.Errorf("%w: volume %s: %s at %s: %s", block.ErrPrecondition, r.id, why, r.point, restage)
	}
	d := now.device
	earlier, failed := !r.attachment.IsZero() && r.attachment != d.Attachment, d.Condition.State == Failed
	switch {
	case !now.attached, mounted && (fs.Number != d.Number || fs.Node != mount.Number{}), bound && (node.Node != d.Number || node.Orphaned()):
		return false, unstage("a different or earlier device is still mounted")
	case (earlier || failed) && len(now.users(r.point, r.marker())) == 0:
		return false, nil // attach removes the stale device
	case earlier:
		return false, unstage("it is still staged from an earlier attachment")
	case failed:
		return false, unstage("its device has failed (" + d.Condition.Message + ") and is still staged")
	case bound != r.raw:
		return false, fmt.Errorf("%w: volume %s is staged at %s with another access type", block.ErrExists, r.id, r.point)
	case r.readOnly && !d.ReadOnly:
		return false, fmt.Errorf("%w: volume %s is staged at %s for writing", block.ErrExists, r.id, r.point)
	case r.raw:
		return true, nil
	case r.fs != "" && string(r.fs) != fs.Type:
		return false, fmt.Errorf("%w: volume %s is staged at %s as %s, not %s", block.ErrExists, r.id, r.point, fs.Type, r.fs)
	}
	if was, known := s.loadOptions(r.id, r.point); known {
		if o, err := r.options(mount.FS(fs.Type)); err != nil || !slices.Equal(was, o.Strings()) {
			return false, fmt.Errorf("%w: volume %s is staged at %s with other mount options", block.ErrExists, r.id, r.point)
		}
	}
	return s.usable(f, now, r, fs)
}

// usable reports whether a staged file system works. An unused one is released to be mounted again
// if it became read-only after an error, or was mounted without its journal.
func (s *Service) usable(f *flight, now facts, r stageRequest, fs mount.Entry) (bool, error) {
	if released, err := s.releaseUnreplayed(f, now, r, fs); released {
		return false, err
	}
	err := s.takesWrites(f.ctx, now.device, fs)
	if !errors.Is(err, block.ErrPrecondition) {
		// It is writable, or did not answer before the call was cancelled.
		return err == nil, err
	}
	if users := now.users(r.point); len(users) > 0 {
		return false, fmt.Errorf("%w; it is in use at %s: stop the processes that use it", err, users[0].Point)
	}
	s.cfg.Log.Warn("remounting a staged file system", "volume_id", r.id, "device", now.device.Path, "err", err)
	return false, s.clear(f, r.point)
}

// takesWrites returns ErrPrecondition if the file system on a writable device rejects writes. It
// skips the test while the device waits for a server. An unresponsive file system blocks the call
// until it is cancelled.
func (s *Service) takesWrites(ctx context.Context, d Device, fs mount.Entry) error {
	if d.ReadOnly {
		return nil
	}
	why := "it is mounted read-only"
	if !fs.ReadOnly && !fs.SuperReadOnly {
		if d.Condition.State != Healthy {
			return nil
		}
		err := s.askWritable(ctx, d, fs.Point)
		if err == nil || ctx.Err() != nil {
			return ctx.Err()
		}
		why = err.Error()
	}
	return fmt.Errorf("%w: the file system at %s stopped accepting writes after an error (%s)", block.ErrPrecondition, fs.Point, why)
}

// clear unmounts whatever is mounted at a path.
func (s *Service) clear(f *flight, point string) error {
	const most = 64 // limit on stacked mounts; normally there is one
	for range most {
		table, err := s.cfg.Mounter.Table()
		if err != nil {
			return err
		}
		if _, mounted := table.At(point); !mounted {
			return nil
		}
		if err := f.commit(); err != nil {
			return err
		}
		if err := s.cfg.Mounter.Unmount(point); err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: %s is still mounted", block.ErrInUse, point)
}

// describe looks up the current attachment, which must be the caller's, so that a late call from an
// earlier attachment has no effect.
func (s *Service) describe(ctx context.Context, r stageRequest) (Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	v, err := s.cfg.Volumes.Describe(ctx, r.id)
	if err != nil {
		return v, fmt.Errorf("volume %s: %w", r.id, err)
	}
	if !r.attachment.IsZero() && r.attachment != v.Attachment {
		return v, fmt.Errorf("%w: volume %s was reattached after this call was made: retry with the new publish context", block.ErrPrecondition, r.id)
	}
	return v, nil
}

// attach returns the volume's device. It first removes an unused device of an earlier attachment or
// access mode, together with its staging mounts.
func (s *Service) attach(f *flight, now facts, r stageRequest, v Volume) (Device, error) {
	d := now.device
	if now.attached && (d.Attachment != v.Attachment || d.ReadOnly != r.readOnly || d.Condition.State == Failed) {
		s.cfg.Log.Info("detaching a leftover device first", "volume_id", r.id, "device", d.Path)
		if err := s.hide(f, r); err != nil {
			return Device{}, err
		}
		err := s.detach(f.ctx, r.id)
		if err != nil && (d.Condition.State != Failed || !errors.Is(err, block.ErrInUse)) {
			return Device{}, err
		} // a failed device that is still open is harmless: a new one is created beside it
	}
	return s.cfg.Attacher.Attach(f.ctx, r.id, r.readOnly)
}

func (s *Service) detach(ctx context.Context, id block.VolumeID) error {
	ctx, cancel := context.WithTimeout(ctx, detachTimeout)
	defer cancel()
	if err := s.cfg.Mounter.ReleaseViews(id); err != nil {
		// A failed device reaches no server, so an open view of it need not block the detach.
		if d, findErr := s.cfg.Attacher.Find(ctx, id); findErr != nil || d.Condition.State != Failed {
			return err
		}
	}
	// An open layer of a failed device does not block the detach, so the Attacher decides.
	layerErr := s.cfg.Mounter.ReleaseLayers(id)
	if layerErr != nil && !errors.Is(layerErr, block.ErrInUse) {
		return layerErr
	}
	if err := s.cfg.Attacher.Detach(ctx, id); err != nil {
		return cmp.Or(layerErr, err)
	}
	return nil
}

// hold keeps a device open until it is mounted, and verifies that it is the volume's. The device
// may be disconnected at any time. Unless it is open, the next device reuses its number and would
// be formatted or mounted in its place.
func (s *Service) hold(ctx context.Context, dev Device, v Volume, r stageRequest) (release func(), err error) {
	release, err = s.cfg.Mounter.Hold(dev.Path)
	if err != nil {
		return nil, err
	}
	now, err := s.cfg.Attacher.Find(ctx, r.id)
	switch {
	case err != nil && !isNotFound(err):
	case err != nil || now.Number != dev.Number || now.Condition.State == Failed:
		err = fmt.Errorf("%w: the device was disconnected during the call", block.ErrUnavailable)
	default:
		err = s.compare(now, v, r)
	}
	if err != nil {
		release()
		return nil, err
	}
	return release, nil
}

// compare verifies the device's identity against kernel state, before any I/O on it.
func (s *Service) compare(d Device, v Volume, r stageRequest) error {
	b, err := s.cfg.Mounter.Inspect(d.Path)
	switch {
	case err != nil:
		return err
	case d.Volume != r.id, d.Attachment != v.Attachment:
		return fmt.Errorf("%w: the device belongs to volume %s, attachment %s", block.ErrCorrupt, d.Volume, d.Attachment)
	case b.Number != d.Number:
		return fmt.Errorf("%w: the device node refers to device %s, not %s", block.ErrCorrupt, b.Number, d.Number)
	case b.Size != d.Size || b.Size == 0:
		return fmt.Errorf("%w: the kernel reports %d bytes, expected %d", block.ErrUnavailable, b.Size, d.Size)
	case b.Size > v.Size:
		return fmt.Errorf("%w: the device has %d bytes, but the volume has %d: it is being resized, or is the wrong device", block.ErrUnavailable, b.Size, v.Size)
	case b.ReadOnly != r.readOnly || d.ReadOnly != r.readOnly:
		return fmt.Errorf("%w: the device's read-only flag is %t, expected %t", block.ErrUnavailable, b.ReadOnly, r.readOnly)
	}
	return nil
}

// undo rolls back a failed stage in reverse order. The next call finds any leftovers.
type undo struct {
	s     *Service
	id    block.VolumeID
	steps []func() error
}

func (u *undo) add(step func() error) { u.steps = append(u.steps, step) }

func (u *undo) run() {
	for _, step := range slices.Backward(u.steps) {
		if err := step(); err != nil {
			u.s.cfg.Log.Warn("cannot roll back a failed stage; the next call cleans up", "volume_id", u.id, "err", err)
			return
		}
	}
	// The rollback must finish even if the caller has cancelled.
	if err := u.s.detach(context.Background(), u.id); err != nil {
		u.s.cfg.Log.Warn("cannot detach the device of a failed stage; the next call cleans up", "volume_id", u.id, "err", err)
	}
	u.s.forget(u.id)
}
