package device

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The files and directories of a disk; DESIGN.md has the table.
const (
	DiskFile      = "gabion.json"
	VolumesDir    = "volumes"
	QuarantineDir = "quarantine"
	Unfinished    = ".new-" // name prefix of an image that is being created
	ProbeFile     = ".scratch"
	reasonFile    = "reason.json"
	// TokenFile binds the shadow to the disk. Every release without a shadow removes a file of this
	// name when it opens the disk.
	TokenFile = ".probe"
)

// InDir calls use with an image's directory.
func (d *Device) InDir(image string, use func(vfs.Dir) error) error {
	dir, err := d.Volumes.OpenDir(image)
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}

// FromDir is InDir for a call that has a result.
func (d *Device) FromDir[T any](image string, get func(vfs.Dir) (T, error)) (result T, err error) {
	err = d.InDir(image, func(dir vfs.Dir) error {
		result, err = get(dir)
		return err
	})
	return result, err
}

// OpenFile opens a file in an image's directory.
func (d *Device) OpenFile(image, name string, flag vfs.Flag) (vfs.File, error) {
	return d.FromDir(image, func(dir vfs.Dir) (vfs.File, error) { return dir.Open(name, flag) })
}

// Inspect is FromDir as an operation on the disk.
func (d *Device) Inspect[T any](image string, get func(vfs.Dir) (T, error)) (result T, err error) {
	if err := d.Enter(); err != nil {
		return result, err
	}
	defer d.Leave()
	return d.FromDir(image, get)
}

// Subdirectory opens a directory. If create is set, it first makes sure that it exists durably.
func (d *Device) Subdirectory(parent vfs.Dir, name string, create bool) (vfs.Dir, error) {
	if create {
		if err := parent.Mkdir(name); err != nil && !errors.Is(err, block.ErrExists) {
			return nil, err
		}
		if err := parent.Sync(); err != nil {
			return nil, d.Fail(err)
		}
	}
	return parent.OpenDir(name)
}

// OpenScratch returns an empty file on the disk that has no name. The caller must close it.
func (d *Device) OpenScratch() (vfs.File, error) {
	if err := d.Enter(); err != nil {
		return nil, err
	}
	defer d.Leave()
	d.scratch.Lock()
	defer d.scratch.Unlock()
	f, err := d.Dir.Open(ProbeFile, vfs.Create) // after a crash, Open removes it
	if err != nil {
		return nil, err
	}
	if err := d.Dir.Unlink(ProbeFile); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// WriteAll writes p at the start of a file.
func WriteAll(f vfs.File, p []byte) error {
	_, err := f.WriteAt(p, 0)
	return err
}

// WriteNew creates a file, has write fill it, and syncs it.
func WriteNew(dir vfs.Dir, name string, write func(vfs.File) error) error {
	f, err := dir.Open(name, vfs.Create|vfs.Exclusive)
	if err != nil {
		return err
	}
	err = write(f)
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// ReadUpTo reads p and pads it with zeros beyond the end of the file, where a truncated head.idx
// has no records.
func ReadUpTo(f vfs.File, p []byte, off int64) error {
	n, err := f.ReadAt(p, off)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	clear(p[n:])
	return nil
}

// CloseAll closes those of the files that were opened.
func CloseAll(files ...vfs.File) {
	for _, f := range files {
		if f != nil {
			_ = f.Close()
		}
	}
}

// RemoveDir deletes a flat directory and its files, durably.
func RemoveDir(parent vfs.Dir, name string) error {
	dir, err := parent.OpenDir(name)
	if err != nil {
		return err
	}
	defer dir.Close()
	files, err := dir.ReadDir()
	if err != nil {
		return err
	}
	for _, f := range files {
		if err := dir.Unlink(f.Name); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	if err := parent.Rmdir(name); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return parent.Sync()
}

// SameFile returns an error unless a name refers to an open file.
func SameFile(dir vfs.Dir, name string, f vfs.File) error {
	opened, err := f.Stat()
	if err != nil {
		return err
	}
	named, err := dir.Stat(name)
	if err == nil && named.Inode != opened.Inode {
		err = fmt.Errorf("%s was replaced", name)
	}
	return err
}

// These apply to the small JSON files: gabion.json, volume.json, the instance file and reason.json.
// All are written by vfs.Replace.
const (
	JSONFormat = 1
	JSONLimit  = 64 << 10 // maximum size of these files, in bytes
)

// EncodeJSON returns the text of one of these files.
func EncodeJSON(v any) []byte {
	p, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		// Unreachable: strings, numbers and UUIDs always encode.
		panic("image: a description cannot be encoded: " + err.Error())
	}
	return append(p, '\n')
}

// DecodeJSON decodes one of these files strictly. It checks the type and format first, so that a
// foreign or newer file yields ErrFormat instead of ErrCorrupt.
func DecodeJSON(p []byte, wantType string, v any) error {
	var head struct {
		Type   string `json:"type"`
		Format int    `json:"format"`
	}
	if err := json.Unmarshal(p, &head); err != nil {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if head.Type != wantType {
		return fmt.Errorf("%w: not written by Gabion (type %.40q, not %q)", block.ErrFormat, head.Type, wantType)
	}
	if head.Format != JSONFormat {
		return fmt.Errorf("%w: format %d, but this server supports %d; use a newer server", block.ErrFormat, head.Format, JSONFormat)
	}
	d := json.NewDecoder(bytes.NewReader(p))
	d.DisallowUnknownFields()
	if err := d.Decode(v); err != nil {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return nil
}

type reasonJSON struct {
	Type   string `json:"type"`
	Format int    `json:"format"`
	Reason string `json:"reason"`
}

// MoveAway durably moves an image's directory to the quarantine.
func (d *Device) MoveAway(name, reason string) error {
	dir, err := d.Volumes.OpenDir(name)
	if err != nil {
		return err
	}
	// The reason is only for the operator, so a full disk must not prevent the quarantine.
	err = vfs.Replace(dir, reasonFile, EncodeJSON(reasonJSON{"gabion-quarantine", JSONFormat, reason}))
	_ = dir.Close()
	if err != nil && !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	taken, err := d.Quarantined(name)
	if err != nil {
		return err
	}
	n := 1
	for slices.Contains(taken, name+"."+strconv.Itoa(n)) {
		n++
	}
	if err := d.Volumes.Rename(name, d.Quarantine, name+"."+strconv.Itoa(n)); err != nil {
		return err
	}
	d.DropRemains(func(image string) bool { return image == name })
	return errors.Join(d.Quarantine.Sync(), d.Volumes.Sync())
}

// Quarantined lists the directories in quarantine whose names start with name, which may be empty.
func (d *Device) Quarantined(name string) (list []string, err error) {
	entries, err := d.Quarantine.ReadDir()
	for _, e := range entries {
		if e.Dir && strings.HasPrefix(e.Name, name) {
			list = append(list, e.Name)
		}
	}
	return list, err
}

// Purge deletes a volume's quarantined directories.
func (d *Device) Purge(id block.VolumeID) error {
	list, err := d.Quarantined(id.String() + ".")
	for _, name := range list {
		err = errors.Join(err, RemoveDir(d.Quarantine, name))
	}
	if err != nil {
		return fmt.Errorf("purge volume %s on disk %s: %w", id, d.Name, err)
	}
	return nil
}
