package changes

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"slices"

	"github.com/RoaringBitmap/roaring/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
)

// FileName is the file that holds the record of a closed image. server/replica/CHANGES.md has its format.
const FileName = "head.chg"

// maxFile is the size of the largest file that Take reads, in bytes.
const maxFile = 1 << 30

// Owner is the state of the image that a file describes. Files that were restored from copies of
// different ages disagree about it.
type Owner struct {
	Volume     block.VolumeID
	Generation block.Generation
	Stamp      block.Stamp
}

type fileHeader struct {
	Magic [8]byte
	Owner Owner
}

type intervalHeader struct {
	Baseline block.Baseline
	Groups   uint32
}

var (
	magic = [8]byte([]byte("GABIONCB"))
	le    = binary.LittleEndian
)

// Take loads the record of an image that is being opened, and durably empties its file, which the
// next change would outdate. An unusable file leaves the record without a baseline.
func (r *Record) Take(dir vfs.Dir, o Owner) error {
	f, err := dir.Open(FileName, 0)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close()
	if content, err := vfs.ReadFile(dir, FileName, maxFile); err == nil {
		r.intervals = decode(content, o)
	}
	if err := f.Truncate(0); err != nil {
		return err
	}
	return f.Sync() // also if it was empty, because a killed process may not have synced it
}

// Store writes a record that no longer changes. It does not sync, because a torn file only leaves the
// changes unknown.
func (r *Record) Store(d *device.Device, image string, o Owner) error {
	if len(r.intervals) == 0 {
		return nil
	}
	content, err := encode(r.copyIntervals(), o)
	if err == nil {
		err = d.Room(int64(len(content)))
	}
	if err != nil {
		return err
	}
	f, err := d.OpenFile(image, FileName, vfs.Create)
	if err != nil {
		return err
	}
	return errors.Join(device.WriteAll(f, content), f.Close())
}

func encode(intervals []Interval, o Owner) ([]byte, error) {
	var b bytes.Buffer
	err := binary.Write(&b, le, fileHeader{magic, o})
	for _, i := range intervals {
		err = errors.Join(err, binary.Write(&b, le, intervalHeader{i.baseline, uint32(len(i.blocks))}))
		for _, group := range slices.Sorted(maps.Keys(i.blocks)) {
			b.Write(le.AppendUint32(nil, uint32(group)))
			_, failure := i.blocks[group].WriteTo(&b)
			err = errors.Join(err, failure)
		}
	}
	return le.AppendUint32(b.Bytes(), crc32c.Checksum(b.Bytes())), err
}

// decode returns nil unless the file is whole, and belongs to the owner.
func decode(content []byte, o Owner) (intervals []*Interval) {
	end := len(content) - 4
	if end < 0 || le.Uint32(content[end:]) != crc32c.Checksum(content[:end]) {
		return nil
	}
	in := bytes.NewReader(content[:end])
	var file fileHeader
	if binary.Read(in, le, &file) != nil || file != (fileHeader{magic, o}) {
		return nil
	}
	for in.Len() > 0 {
		var h intervalHeader
		if binary.Read(in, le, &h) != nil {
			return nil
		}
		i := &Interval{baseline: h.Baseline, blocks: map[block.GroupIndex]*roaring.Bitmap{}}
		for range h.Groups {
			group, blocks := new(block.GroupIndex), roaring.New()
			if binary.Read(in, le, group) != nil {
				return nil
			}
			if _, err := blocks.ReadFrom(in); err != nil || blocks.Validate() != nil {
				return nil
			}
			i.blocks[*group] = blocks
		}
		intervals = append(intervals, i)
	}
	return intervals
}
