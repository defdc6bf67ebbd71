package rescue

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	blockSize = block.ChecksumBlock
	chunkSize = 1 << 20 // bytes read from each replica at a time
	// checkpointInterval bounds the work that a killed run repeats.
	checkpointInterval = 10 * time.Second
)

// Counts are totals over the blocks of an image, in bytes.
type Counts struct {
	Data       int64 `json:"data_bytes"`       // not zeros
	Unverified int64 `json:"unverified_bytes"` // data without a usable checksum
	Replaced   int64 `json:"replaced_bytes"`   // bad on one replica, and taken from another
	Unsettled  int64 `json:"unsettled_bytes"`  // different on the replicas, in dirty regions
}

// Result describes an assembled image.
type Result struct {
	Volume // its Ranges include those that only reading the data reveals
	Counts
	File    string `json:"file"`                   // has incompleteSuffix if there are Ranges
	Resumed int64  `json:"resumed_from,omitempty"` // the offset up to which an earlier run had come
}

// Assemble writes a volume to a new sparse file. The file gets the name path only if no range has a
// problem. It calls progress with the bytes done and to do. After an error, the same call resumes.
func (d *Disks) Assemble(ctx context.Context, id block.VolumeID, path string, progress func(done, total int64)) (_ Result, err error) {
	if err := d.checkOutside(path); err != nil {
		return Result{}, err
	}
	v := d.openVolume(id)
	defer v.close()
	if v.Size == 0 {
		return Result{}, fmt.Errorf("%w: these disks have no usable image of volume %s: see `gabion rescue list DISK...`, and add its other disks", block.ErrNotFound, id)
	}
	out, err := openOutput(path, v.fingerprint(), v.Size)
	if err != nil {
		return Result{}, err
	}
	defer func() { err = errors.Join(err, out.file.Close()) }()
	r := Result{Resumed: out.Offset}
	a := assembler{out: out, geometry: v.geometry, progress: progress, savedAt: time.Now()}
	if err := a.run(ctx, v); err != nil {
		return Result{}, err
	}
	r.Volume, r.Counts = v.with(out.Ranges), out.Counts
	r.File, err = out.finish(r.Whole)
	return r, err
}

// assembler copies the pieces of a volume to the output, in order.
type assembler struct {
	out      *output
	geometry block.Geometry
	progress func(done, total int64)

	done, total int64
	savedAt     time.Time
	reads       []*read // one for each source of the current piece
	merged      [chunkSize]byte
}

// read is a chunk as one replica has it.
type read struct {
	data  [chunkSize]byte
	found [chunkSize / blockSize]block.Inspected
}

func (a *assembler) run(ctx context.Context, v *volume) error {
	for p := range v.pieces {
		if p.written() {
			a.total += p.Length
			a.done += min(max(a.out.Offset-p.Offset, 0), p.Length)
		}
	}
	for p := range v.pieces {
		for end := p.Offset + p.Length; a.out.Offset < end; {
			if err := ctx.Err(); err != nil {
				return cmp.Or(a.out.save(), err)
			}
			if err := a.step(p, end); err != nil {
				return err
			}
		}
	}
	return nil
}

// step continues a piece by one chunk, or to its end if it has no data.
func (a *assembler) step(p piece, end int64) error {
	off, length := a.out.Offset, end-a.out.Offset
	if p.written() {
		length = min(length, chunkSize)
		if err := a.copy(p, off, length); err != nil {
			return err
		}
		a.done += length
		a.progress(a.done, a.total)
	}
	if p.Problem != "" {
		a.out.Ranges.add(Range{Offset: off, Length: length, Problem: p.Problem, Detail: p.Detail})
	}
	a.out.Offset += length
	if time.Since(a.savedAt) < checkpointInterval {
		return nil
	}
	defer func() { a.savedAt = time.Now() }()
	return a.out.save()
}

// copy reads a chunk from all sources, and writes the chosen blocks that are not zeros.
func (a *assembler) copy(p piece, off, length int64) error {
	sources := p.sources
	if !slices.ContainsFunc(sources, func(s source) bool { return !s.image.IsHole(off, length) }) {
		return nil
	}
	var reading sync.WaitGroup
	for n, s := range sources {
		if n == len(a.reads) {
			a.reads = append(a.reads, new(read))
		}
		r := a.reads[n]
		reading.Go(func() { s.image.ReadBlocks(r.data[:length], off, r.found[:]) })
	}
	reading.Wait()

	var zeros [blockSize]byte
	versions, unwritten := make([]version, len(sources)), int64(0)
	for at := int64(0); at < length; at += blockSize {
		region := a.geometry.Regions(a.geometry.Extent(off+at), off+at, blockSize)
		for n, s := range sources {
			versions[n] = version{
				Inspected: a.reads[n].found[at/blockSize], data: a.reads[n].data[at:][:blockSize],
				disk: s.disk.path, dirty: s.extent.Behind&region != 0, lagging: s.compareAge(sources[0].replica) > 0,
			}
		}
		c := choose(versions, !p.guessed)
		if c.problem == Corrupt {
			c = p.substitute(c, versions, off+at)
		} else if p.guessed && !slices.ContainsFunc(versions, func(v version) bool { return v.Condition != block.Uncovered }) {
			c = p.recall(c, off+at)
		}
		empty := bytes.Equal(c.data, zeros[:])
		a.count(c, off+at, empty)
		if !empty {
			copy(a.merged[at:], c.data)
			continue
		}
		if err := a.out.write(a.merged[unwritten:at], off+unwritten); err != nil {
			return err
		}
		unwritten = at + blockSize
	}
	return a.out.write(a.merged[unwritten:length], off+unwritten)
}

func (a *assembler) count(c choice, off int64, empty bool) {
	if c.problem != "" {
		a.out.Ranges.add(Range{Offset: off, Length: blockSize, Problem: c.problem, Detail: c.detail})
	}
	add := func(total *int64, applies bool) {
		if applies {
			*total += blockSize
		}
	}
	add(&a.out.Data, !empty)
	add(&a.out.Unverified, !empty && !c.verified && c.problem != Corrupt)
	add(&a.out.Replaced, c.replaced)
	add(&a.out.Unsettled, c.unsettled)
}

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
