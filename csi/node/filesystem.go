package node

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// stageFilesystem makes or checks the file system and mounts it at the staging path.
func (s *Service) stageFilesystem(f *flight, dev Device, v Volume, r stageRequest, undo *undo) error {
	content, err := s.cfg.Mounter.Probe(dev.Path)
	if err != nil {
		return err
	}
	p, err := decide(v, content.Type, r.fs, r.readOnly)
	if err != nil {
		return err
	}
	options, err := r.options(p.fs)
	if err != nil {
		return err
	}
	m := mount.FileSystem{Device: dev.Path, Type: p.fs, Options: options, ReadOnly: r.readOnly, Volume: r.id}
	if err := s.prepare(f.ctx, v, r, p, m); err != nil {
		return err
	}
	made, err := s.cfg.Mounter.MakeDir(r.point)
	if err != nil {
		return err
	}
	if made {
		undo.add(func() error { return s.cfg.Mounter.Remove(r.point) })
	}
	s.saveOptions(r.id, r.point, options.Strings())
	undo.add(func() error { return s.clear(f, r.point) })
	if err := s.cfg.Mounter.Mount(m, r.point); err != nil {
		return err
	}
	table, err := s.cfg.Mounter.Table()
	if err != nil {
		return err
	}
	e, _ := table.At(r.point)
	if e.Number != dev.Number || e.Root != "/" {
		return fmt.Errorf("%w: the mount table does not show the device at %s", block.ErrIO, r.point)
	}
	if e.Layer != (mount.Number{}) {
		s.cfg.Log.Info("replayed the journal in memory, because the volume is read-only", "volume_id", r.id, "device", dev.Path, "layer", e.Source)
	}
	if !p.format && !r.readOnly { // the volume may have grown while it was attached read-only
		if err := s.cfg.Mounter.Grow(dev.Path, r.point, p.fs); err != nil {
			s.cfg.Log.Warn("the file system may be smaller than its volume", "volume_id", r.id, "device", dev.Path, "err", err)
		}
	}
	return nil
}

// prepare creates or checks the file system, as planned. It records the format state before the
// file system becomes visible.
func (s *Service) prepare(ctx context.Context, v Volume, r stageRequest, p plan, m mount.FileSystem) error {
	if !p.format {
		if r.readOnly {
			return nil // skip fsck, which would write
		}
		return s.cfg.Mounter.Check(m.Device, p.fs)
	}
	if p.resume && s.cfg.Mounter.Try(m) == nil {
		s.cfg.Log.Info("an earlier mkfs had already completed", "volume_id", r.id, "device", m.Device, "fs", string(p.fs))
		return s.setFormat(ctx, r, v, FormatDone)
	}
	if err := s.setFormat(ctx, r, v, FormatStarted); err != nil {
		return err
	}
	s.cfg.Log.Info("formatting a blank volume", "volume_id", r.id, "device", m.Device, "fs", string(p.fs))
	if err := s.cfg.Mounter.Format(mount.Format{Device: m.Device, Type: p.fs, Blank: p.blank}); err != nil {
		return err
	}
	if err := s.cfg.Mounter.Try(m); err != nil {
		return fmt.Errorf("the new file system: %w", err)
	}
	return s.setFormat(ctx, r, v, FormatDone)
}

func (s *Service) setFormat(ctx context.Context, r stageRequest, v Volume, to FormatState) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if err := s.cfg.Volumes.SetFormat(ctx, r.id, v.Attachment, to); err != nil {
		return fmt.Errorf("cannot record the format state: %w", err)
	}
	return nil
}

// stageBlock bind-mounts the device node inside the staging path.
func (s *Service) stageBlock(f *flight, dev Device, v Volume, r stageRequest, undo *undo) error {
	// The pod may write data to the raw device, so a later stage must never run mkfs.
	if v.Format == FormatStarted && !r.readOnly {
		if err := s.setFormat(f.ctx, r, v, FormatDone); err != nil {
			return err
		}
	}
	made, err := s.cfg.Mounter.MakeDir(r.point)
	if err != nil {
		return err
	}
	if made {
		undo.add(func() error { return s.cfg.Mounter.Remove(r.point) })
	}
	if _, err = s.cfg.Mounter.MakeFile(r.marker()); err != nil {
		return err
	}
	undo.add(func() error { return s.cfg.Mounter.Remove(r.marker()) }) // even if it existed before
	undo.add(func() error { return s.clear(f, r.marker()) })
	return s.cfg.Mounter.BindNode(dev.Path, r.marker(), dev.Number, r.readOnly)
}
