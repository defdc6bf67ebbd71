package rescue

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The suffixes of the files beside the output.
const (
	IncompleteSuffix = ".incomplete" // a finished image in which some range has a problem
	partialSuffix    = ".partial"    // the image while it is being written
	checkpointSuffix = ".partial.json"
)

const (
	checkpointType   = "gabion-rescue"
	checkpointFormat = 1
	maxCheckpoint    = 256 << 20 // bytes; enough for maxRanges of each problem
)

// checkpoint says how much of the partial image is durable.
type checkpoint struct {
	Type   string `json:"type"`
	Format int    `json:"format"`
	Source string `json:"source"` // the fingerprint of the replicas that it was read from
	Offset int64  `json:"offset"`
	Counts
	Ranges ranges `json:"ranges"`
}

func decodeCheckpoint(p []byte) (c checkpoint, err error) {
	if err := json.Unmarshal(p, &c); err != nil {
		return c, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if c.Type != checkpointType || c.Format != checkpointFormat {
		return c, fmt.Errorf("%w: not a checkpoint of this release of `gabion rescue`", block.ErrFormat)
	}
	if c.Offset < 0 || c.Offset%blockSize != 0 || c.Ranges == nil {
		return c, fmt.Errorf("%w: its offset or its ranges are invalid", block.ErrCorrupt)
	}
	return c, nil
}

// output is the partial image, locked against other runs.
type output struct {
	checkpoint
	path string // the final one
	dir  vfs.Dir
	file *os.File
}

// openOutput continues the partial image of the same source, or else starts a new one.
func openOutput(path, source string, size int64) (*output, error) {
	for _, taken := range []string{path, path + IncompleteSuffix} {
		if err := mustNotExist(taken); err != nil {
			return nil, err
		}
	}
	dir, err := vfs.OS{}.OpenDir(parentOf(path))
	if err != nil {
		return nil, err
	}
	o := &output{path: path, dir: dir}
	if err := o.open(source, size); err != nil {
		return nil, errors.Join(err, o.close())
	}
	return o, nil
}

func (o *output) open(source string, size int64) (err error) {
	partial := o.path + partialSuffix
	if o.file, err = os.OpenFile(partial, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600); err != nil {
		return err
	}
	if err := unix.Flock(int(o.file.Fd()), unix.LOCK_EX|unix.LOCK_NB); errors.Is(err, unix.EWOULDBLOCK) {
		return fmt.Errorf("%w: another process is writing %s: wait for it, or choose another file", block.ErrInUse, partial)
	}
	info, err := o.file.Stat()
	if err != nil {
		return err
	}
	text, err := vfs.ReadFile(o.dir, filepath.Base(o.path)+checkpointSuffix, maxCheckpoint)
	if err == nil {
		o.checkpoint, err = decodeCheckpoint(text)
	}
	switch unknown := errors.Is(err, block.ErrNotFound); {
	case !info.Mode().IsRegular(), unknown && info.Size() > 0:
		return errExists(partial) // no rescue is writing it
	case err != nil && !unknown:
		return fmt.Errorf("%s: %w: remove it and %s to start over", o.path+checkpointSuffix, err, partial)
	case o.Source != source || o.Offset > min(size, info.Size()):
		o.checkpoint = checkpoint{Type: checkpointType, Format: checkpointFormat, Source: source, Ranges: ranges{}}
	}
	if err := o.save(); err != nil {
		return err
	}
	// Zeros are never written, so everything after the checkpoint must be a hole.
	if err := errors.Join(o.file.Truncate(o.Offset), o.file.Truncate(size)); err != nil {
		return fmt.Errorf("%w: choose a file system that holds sparse files of %s", err, block.FormatSize(size))
	}
	return nil
}

// parentOf is like filepath.Dir, but leaves ".." to the kernel, which follows symbolic links first.
func parentOf(path string) string {
	dir, _ := filepath.Split(path)
	return cmp.Or(dir, ".")
}

func errExists(path string) error {
	return fmt.Errorf("%s: %w, and rescue overwrites nothing: remove it, or choose another file", path, block.ErrExists)
}

func mustNotExist(path string) error {
	_, err := os.Lstat(path)
	switch {
	case err == nil:
		return errExists(path)
	case errors.Is(err, fs.ErrNotExist):
		return nil
	}
	return err
}

func (o *output) write(p []byte, off int64) error {
	if _, err := o.file.WriteAt(p, off); err != nil {
		return fmt.Errorf("%w: correct this, and repeat the command to resume", err)
	}
	return nil
}

// save makes the image durable, and then records the checkpoint.
func (o *output) save() error {
	if err := o.file.Sync(); err != nil {
		return err
	}
	text, err := json.Marshal(o.checkpoint)
	if err != nil {
		return err
	}
	return vfs.Replace(o.dir, filepath.Base(o.path)+checkpointSuffix, text)
}

// finish gives the image its final name, and returns that.
func (o *output) finish(whole bool) (string, error) {
	final := o.path
	if !whole {
		final += IncompleteSuffix
	}
	if err := o.save(); err != nil {
		return "", err
	}
	if err := renameNew(o.path+partialSuffix, final); err != nil {
		return "", err
	}
	return final, errors.Join(o.dir.Sync(), o.dir.Unlink(filepath.Base(o.path)+checkpointSuffix))
}

// renameNew renames a file unless the new name exists.
func renameNew(from, to string) error {
	if unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE) == nil {
		return nil
	}
	if err := mustNotExist(to); err != nil {
		return err
	}
	return os.Rename(from, to) // some file systems, such as NFS, lack the flag
}

func (o *output) close() error {
	if o.file == nil {
		return o.dir.Close()
	}
	return errors.Join(o.file.Close(), o.dir.Close())
}
