package rescue

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The suffixes of the files beside the output.
const (
	incompleteSuffix = ".incomplete" // a finished image in which some range has a problem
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
	file *os.File
}

// openOutput continues the partial image of the same source, or else starts a new one.
func openOutput(path, source string, size int64) (*output, error) {
	for _, taken := range []string{path, path + incompleteSuffix} {
		if err := mustNotExist(taken); err != nil {
			return nil, err
		}
	}
	dir, err := vfs.OS{}.OpenDir(atomicfile.Parent(path))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	file, err := filelock.Partial(path + partialSuffix)
	if errors.Is(err, filelock.ErrHeld) {
		return nil, fmt.Errorf("%w: another process is writing %s: wait for it, or choose another file", block.ErrInUse, path+partialSuffix)
	} else if err != nil {
		return nil, err
	}
	o := &output{path: path, file: file}
	if err := o.resume(dir, source, size); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return o, nil
}

// resume loads the checkpoint from dir, or starts a new one, and drops all data beyond it.
func (o *output) resume(dir vfs.Dir, source string, size int64) error {
	partial := o.file.Name()
	info, err := o.file.Stat()
	if err != nil {
		return err
	}
	text, err := vfs.ReadFile(dir, filepath.Base(o.path)+checkpointSuffix, maxCheckpoint)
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
	return atomicfile.Write(o.path+checkpointSuffix, text)
}

// finish gives the image its final name, and returns that.
func (o *output) finish(whole bool) (string, error) {
	final := o.path
	if !whole {
		final += incompleteSuffix
	}
	if err := o.save(); err != nil {
		return "", err
	}
	if err := atomicfile.RenameNew(o.file.Name(), final); errors.Is(err, fs.ErrExist) {
		return "", errExists(final)
	} else if err != nil {
		return "", err
	}
	return final, atomicfile.Remove(o.path + checkpointSuffix)
}
