package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// publish bind-mounts a staged volume at a target.
func (s *Service) publish(f *flight, r publishRequest) error {
	now, err := s.look(f.ctx, r.id)
	if err != nil {
		return err
	}
	// The kubelet passes the pod's mode, not the attachment's.
	r.readOnly = r.readOnly || now.device.ReadOnly
	source, err := s.source(f.ctx, now, r)
	if err != nil {
		return err
	}
	shown, err := s.published(f, now, r)
	if shown || err != nil {
		return err
	}
	if users := now.users(r.point, r.marker(), r.target); r.alone && len(users) > 0 {
		return fmt.Errorf("%w: volume %s is published at %s, and its access mode allows one pod only: delete that pod first", block.ErrPrecondition, r.id, users[0].Point)
	}
	if err := f.commit(); err != nil {
		return err
	}
	place := s.cfg.Mounter.MakeDir
	if r.raw {
		place = s.cfg.Mounter.MakeFile
	}
	made, err := place(r.target)
	if err != nil {
		return err
	}
	if err := s.bind(source, now.device, r); err != nil {
		if made {
			err = errors.Join(err, s.cfg.Mounter.Remove(r.target))
		}
		return fmt.Errorf("volume %s: %w", r.id, err)
	}
	return nil
}

// bind mounts the staged file system, the device's node or a read-only view at the target.
func (s *Service) bind(source string, d Device, r publishRequest) error {
	if !r.raw {
		return s.cfg.Mounter.BindFS(source, r.target, d.Number, r.readOnly)
	}
	if !r.readOnly || d.ReadOnly {
		return s.cfg.Mounter.BindNode(source, r.target, d.Number, r.readOnly)
	}
	err := s.cfg.Mounter.BindView(r.id, d.Number, r.target)
	// This attempt or an interrupted one may have left an unbound view.
	if err := s.cfg.Mounter.ReleaseViews(r.id); err != nil {
		s.cfg.Log.Warn("an unused read-only loop device remains", "volume_id", r.id, "err", err)
	}
	return err
}

// source returns the source of the bind mount. The volume must be staged for the caller's
// attachment, with the same access type, and support the requested access.
func (s *Service) source(ctx context.Context, now facts, r publishRequest) (string, error) {
	stage := func(why string) error {
		return fmt.Errorf("%w: volume %s %s: stage it first", block.ErrPrecondition, r.id, why)
	}
	mustRestage := func(why string) error {
		return fmt.Errorf("%w: volume %s %s: %s", block.ErrPrecondition, r.id, why, restage)
	}
	d := now.device
	node, bound := now.table.At(r.marker())
	fs, mounted := now.table.At(r.point)
	switch {
	case !now.attached:
		return "", stage("is not attached")
	case !r.attachment.IsZero() && r.attachment != d.Attachment:
		return "", mustRestage("is still staged from an earlier attachment")
	case d.Condition.State == Failed:
		return "", mustRestage("has a device that failed (" + d.Condition.Message + ")")
	case r.raw && mounted && fs.Number == d.Number:
		return "", fmt.Errorf("%w: volume %s is staged as a file system, not as raw block", block.ErrPrecondition, r.id)
	case r.raw && (!bound || node.Node != d.Number || node.Orphaned()):
		return "", stage("is not staged as raw block at " + r.point)
	case r.raw:
		return r.marker(), nil
	case bound && node.Node == d.Number:
		return "", fmt.Errorf("%w: volume %s is staged as raw block, not as a file system", block.ErrPrecondition, r.id)
	case !mounted || fs.Number != d.Number || fs.Node != mount.Number{} || fs.Root != "/":
		return "", stage("is not staged at " + r.point)
	case r.fs != "" && string(r.fs) != fs.Type:
		return "", fmt.Errorf("%w: volume %s is staged as %s, not %s", block.ErrPrecondition, r.id, fs.Type, r.fs)
	}
	works := s.takesWrites
	if r.readOnly {
		works = s.takesReads
	}
	if err := works(ctx, d, fs); err != nil {
		return "", fmt.Errorf("volume %s: %w: %s", r.id, err, restage)
	}
	return r.point, nil
}

// takesReads returns ErrPrecondition if a file system has shut down. One that only became read-only
// still serves readers. Like takesWrites, it skips the test while the device waits for a server.
func (s *Service) takesReads(ctx context.Context, d Device, fs mount.Entry) error {
	if d.Condition.State != Healthy {
		return nil
	}
	_, err := s.askUsage(ctx, d, fs.Point)
	stopped := errors.Is(err, mount.ErrShutDown)
	if !stopped && !d.ReadOnly { // ext4 shows its shutdown only to a writer
		err = s.askWritable(ctx, d, fs.Point)
		stopped = errors.Is(err, block.ErrIO)
	}
	if stopped {
		return fmt.Errorf("%w: the file system at %s stopped after an error (%v)", block.ErrPrecondition, fs.Point, err)
	}
	return ctx.Err()
}

// published reports whether the volume is mounted at the target exactly as requested. It removes
// stale mounts of a removed device.
func (s *Service) published(f *flight, now facts, r publishRequest) (bool, error) {
	e, mounted := now.table.At(r.target)
	d := now.device
	isFS := e.Node == mount.Number{} && e.Number == d.Number
	isNode := e.Node == d.Number && !e.Orphaned()
	switch {
	case !mounted:
		return false, nil
	case e.Orphaned():
		return false, s.clear(f, r.target)
	case r.raw && !isNode, !r.raw && (!isFS || e.Root != "/"):
		return false, fmt.Errorf("%w: %s already has a different mount (%s, device %s): unpublish it first", block.ErrPrecondition, r.target, e.Type, e.Number)
	case e.ReadOnly != r.readOnly:
		return false, fmt.Errorf("%w: volume %s is published at %s, read-only: %t", block.ErrExists, r.id, r.target, e.ReadOnly)
	}
	return true, nil
}

// unpublish reverses publish, using only the mount table. It unmounts any mount at the target.
func (s *Service) unpublish(f *flight, r pathRequest) error {
	if r.path == "" {
		return nil // its parent does not exist
	}
	if err := s.clear(f, r.path); err != nil {
		return err
	}
	if err := s.cfg.Mounter.ReleaseViews(r.id); err != nil && !errors.Is(err, block.ErrInUse) {
		return fmt.Errorf("volume %s: %w", r.id, err)
	}
	return s.cfg.Mounter.Remove(r.path)
}
