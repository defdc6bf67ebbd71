package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/atomicfile"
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

// defaultFS is the file system for a blank volume if the request names none.
const defaultFS = mount.Ext4

// plan lists the steps that prepare a device for mounting.
type plan struct {
	fs     mount.FS
	format bool // run mkfs
	blank  bool // with format: no extent was ever allocated
	resume bool // with format: an earlier mkfs may have completed; keep its result if it mounts
}

// decide is the only function that permits formatting. Permission comes from the metadata; the
// device's content can only veto it. asked may be "".
func decide(v Volume, found string, asked mount.FS, readOnly bool) (plan, error) {
	fs := cmp.Or(asked, defaultFS)
	isFS := found == string(mount.Ext4) || found == string(mount.XFS)
	never := v.Format == FormatNone && !v.Allocated // the volume was never written
	// Unwritten blocks of an encrypted volume read as noise, which can resemble a signature.
	noise := v.Encrypted && v.Format == FormatStarted
	switch {
	case found != "" && !isFS && !noise:
		return plan{}, fmt.Errorf("%w: it holds %s, which is neither ext4 nor XFS and is never overwritten: use the volume as raw block, or another volume",
			block.ErrPrecondition, found)
	case isFS && never:
		return plan{}, fmt.Errorf("%w: it holds %s, but the metadata service reports that nothing was ever written to the volume: "+
			"this is not the volume's device",
			block.ErrCorrupt, found)
	case readOnly && (never || v.Format == FormatStarted):
		return plan{}, fmt.Errorf("%w: it has no file system yet and is attached read-only: publish it for writing first", block.ErrPrecondition)
	case v.Format == FormatStarted:
		return plan{fs: fs, format: true, resume: found == string(fs)}, nil
	case never:
		return plan{fs: fs, format: true, blank: true}, nil
	case isFS && asked != "" && found != string(asked):
		return plan{}, fmt.Errorf("%w: it holds %s, but %s was requested: request %s, or leave the type empty", block.ErrPrecondition, found, asked, found)
	case isFS:
		return plan{fs: mount.FS(found)}, nil
	case v.Format == FormatDone:
		return plan{}, fmt.Errorf("%w: it was formatted or may have been written to outside CSI, but has no file system signature:"+
			" nothing was changed; attach the volume elsewhere and repair it (e2fsck -b, xfs_repair), or "+
			"format it there if its data is not needed",
			block.ErrCorrupt)
	}
	return plan{}, fmt.Errorf("%w: it holds data but no recognised file system, and is never overwritten: use the volume as raw block, or another volume",
		block.ErrPrecondition)
}

// stagedOptions holds the options that a volume was staged with, in <StateDir>/<volume id>.json. It
// is written before the mount and removed after the detach, and serves only to compare a repeated
// stage. It has no secrets, because options that could hold one are rejected.
type stagedOptions struct {
	Staging string   `json:"staging"`
	Options []string `json:"options"`
}

func (s *Service) optionsPath(id block.VolumeID) string {
	return filepath.Join(s.cfg.StateDir, id.String()+".json")
}

func (s *Service) saveOptions(id block.VolumeID, staging string, options []string) {
	if options == nil {
		options = []string{}
	}
	b, err := json.Marshal(stagedOptions{Staging: staging, Options: options})
	if err == nil {
		err = os.MkdirAll(s.cfg.StateDir, 0o700)
	}
	if err == nil {
		err = atomicfile.Write(s.optionsPath(id), b)
	}
	if err != nil {
		s.cfg.Log.Warn("cannot save the mount options; staging again with different options will not be rejected", "volume_id", id, "err", err)
		s.forget(id) // a missing file is safer than a stale one
	}
}

// loadOptions returns the options that a volume was staged with at a path, if that is known.
func (s *Service) loadOptions(id block.VolumeID, staging string) ([]string, bool) {
	var m stagedOptions
	b, err := os.ReadFile(s.optionsPath(id))
	if err != nil || json.Unmarshal(b, &m) != nil || m.Staging != staging || m.Options == nil {
		return nil, false
	}
	return slices.Clone(m.Options), true
}

func (s *Service) forget(id block.VolumeID) {
	name := filepath.Base(s.optionsPath(id))
	temporary, _ := fs.Glob(os.DirFS(s.cfg.StateDir), "*"+name+".*") // left by a crash
	for _, file := range append(temporary, name) {
		if err := os.Remove(filepath.Join(s.cfg.StateDir, file)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.cfg.Log.Warn("cannot remove the saved mount options", "volume_id", id, "err", err)
		}
	}
}
