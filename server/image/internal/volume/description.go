package volume

import (
	"errors"
	"fmt"
	"hash/fnv"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// DescriptionFile is the name of the description.
const DescriptionFile = "volume.json"

// PreallocateKey has the value "true" in the policy of a preallocated volume.
const PreallocateKey = "preallocate"

// Description is the content of volume.json, which describes the image to offline readers. The
// metadata service is authoritative whenever it is available.
type Description struct {
	ID      block.VolumeID    `json:"id"`
	Name    string            `json:"name"`
	Size    int64             `json:"size"` // bytes; replaced by the image's own size when the file is written
	Version block.Version     `json:"version"`
	Policy  map[string]string `json:"policy,omitempty"` // in effect: "replicas", "durability", …
	// Whole means that, by its layout record, the image is in sync and has every allocated extent
	// group. The image maintains it, and ignores the value that it is given.
	Whole bool `json:"whole"`
}

type volumeJSON struct {
	Type   string `json:"type"`
	Format int    `json:"format"`
	Description
}

const volumeType = "gabion-volume"

// Encode returns the text of the file.
func (d Description) Encode() ([]byte, error) {
	p := device.EncodeJSON(volumeJSON{volumeType, device.JSONFormat, d})
	if len(p) > device.JSONLimit {
		return nil, fmt.Errorf("describe volume %s: %w: %d bytes, at most %d", d.ID, block.ErrTooLarge, len(p), device.JSONLimit)
	}
	return p, nil
}

// decodeDescription is the inverse of encode.
func decodeDescription(p []byte) (Description, error) {
	var j volumeJSON
	if err := device.DecodeJSON(p, volumeType, &j); err != nil {
		return Description{}, err
	}
	return j.Description, nil
}

// ReadDescription reads the volume.json in an image's directory.
func ReadDescription(dir vfs.Dir) (Description, error) {
	p, err := vfs.ReadFile(dir, DescriptionFile, device.JSONLimit)
	if err != nil {
		return Description{}, err
	}
	return decodeDescription(p)
}

// Preallocated reports whether the policy asks for preallocation.
func (d Description) Preallocated() bool { return d.Policy[PreallocateKey] == "true" }

// Description returns volume.json as last read or written, and whether that is valid.
func (v *Handle) Description() (d Description, ok bool) {
	v.desc.mu.Lock()
	defer v.desc.mu.Unlock()
	return v.desc.value, v.desc.valid
}

// Describe replaces volume.json, and adopts its policy.
func (v *Handle) Describe(d Description) error {
	if d.ID != v.ID {
		return fmt.Errorf("describe volume %s: %w: the description belongs to volume %s", v.Name, block.ErrInvalid, d.ID)
	}
	v.desc.mu.Lock()
	defer v.desc.mu.Unlock()
	d.Whole = v.desc.valid && v.desc.value.Whole
	v.adoptPolicy(d) // even if the disk is too full for the file
	return v.writeDescription(d)
}

// adoptPolicy switches preallocation on or off.
func (v *Handle) adoptPolicy(d Description) {
	on := d.Preallocated()
	if v.Preallocated.Swap(on) != on && !v.Retired() {
		v.Entry.ExamineAll()
	}
}

// writeDescription replaces volume.json. Called with desc.mu held.
func (v *Handle) writeDescription(d Description) error {
	d.Size = v.Size()
	p, err := d.Encode()
	if err != nil {
		return err
	}
	dir, err := v.Disk.Volumes.OpenDir(v.Name)
	if err != nil {
		return fmt.Errorf("describe volume %s: %w", v.Name, err)
	}
	defer dir.Close()
	if err := vfs.Replace(dir, DescriptionFile, p); err != nil {
		err = v.Disk.FailOnIOError(err)
		return fmt.Errorf("describe volume %s: %w", v.Name, err)
	}
	v.desc.value, v.desc.valid = d, true
	v.stampDescription(dir)
	return nil
}

// StampFiles binds the image's trace to the inodes of some files, and to its description. It must
// precede the first operation.
func (v *Handle) StampFiles(dir vfs.Dir, names ...string) {
	for _, name := range names {
		info, _ := dir.Stat(name) // a failure changes the stamp, which only widens the doubt
		v.desc.inodes = append(v.desc.inodes, info.Inode)
	}
	v.stampDescription(dir)
}

// stampDescription uses the change time, which no copy can keep, not even one into the same inode.
// The other files change too often for that.
func (v *Handle) stampDescription(dir vfs.Dir) {
	info, _ := dir.Stat(DescriptionFile) // likewise
	h := fnv.New64a()
	_, _ = fmt.Fprintln(h, v.desc.inodes, info.Inode, info.Changed)
	v.Coverage.NoteFiles(h.Sum64())
}

// LoadDescription reads volume.json and tolerates damage, which affects only offline readers.
func (v *Handle) LoadDescription(dir vfs.Dir) {
	var err error
	v.desc.value, err = ReadDescription(dir)
	v.desc.valid = err == nil && v.desc.value.ID == v.ID
	if v.desc.valid {
		v.adoptPolicy(v.desc.value)
	} else {
		v.Disk.Log.Warn("volume.json is missing or damaged; it will be rewritten", "disk_id", v.Disk.Name, "volume_id", v.Name, "err", err)
	}
}

// setWhole updates volume.json. If a full disk prevents that, a file that would wrongly call the
// image whole is removed; the next seal restores it.
func (v *Handle) setWhole(whole bool) error {
	v.desc.mu.Lock()
	defer v.desc.mu.Unlock()
	d := v.desc.value
	if !v.desc.valid || d.Whole == whole {
		return nil
	}
	d.Whole = whole
	if err := v.writeDescription(d); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	if whole {
		return nil
	}
	return v.Disk.FailOnIOError(v.Disk.InDir(v.Name, func(dir vfs.Dir) error {
		if err := dir.Unlink(DescriptionFile); err != nil {
			return err
		}
		v.desc.value, v.desc.valid = Description{}, false
		return dir.Sync()
	}))
}
