package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// volumeFile is the name of the description.
const volumeFile = "volume.json"

// preallocateKey has the value "true" in the policy of a preallocated volume.
const preallocateKey = "preallocate"

// description is the content of volume.json. Package image exports a type with the same fields, and
// documents them.
type description struct {
	ID      block.VolumeID
	Name    string
	Size    int64
	Version block.Version
	Policy  map[string]string
	Whole   bool
}

type volumeJSON struct {
	Type    string            `json:"type"`
	Format  int               `json:"format"`
	ID      block.VolumeID    `json:"id"`
	Name    string            `json:"name"`
	Size    int64             `json:"size"`
	Version block.Version     `json:"version"`
	Policy  map[string]string `json:"policy,omitempty"`
	Whole   bool              `json:"whole"`
}

const volumeType = "gabion-volume"

// encode returns the text of the file.
func (d description) encode() ([]byte, error) {
	p := encodeJSON(volumeJSON{volumeType, jsonFormat, d.ID, d.Name, d.Size, d.Version, d.Policy, d.Whole})
	if len(p) > jsonLimit {
		return nil, fmt.Errorf("describe volume %s: %w: %d bytes, at most %d", d.ID, block.ErrTooLarge, len(p), jsonLimit)
	}
	return p, nil
}

// decodeDescription is the inverse of encode.
func decodeDescription(p []byte) (description, error) {
	var j volumeJSON
	if err := decodeJSON(p, volumeType, &j); err != nil {
		return description{}, err
	}
	return description{ID: j.ID, Name: j.Name, Size: j.Size, Version: j.Version, Policy: j.Policy, Whole: j.Whole}, nil
}

// readDescription reads the volume.json in an image's directory.
func readDescription(dir vfs.Dir) (description, error) {
	p, err := vfs.ReadFile(dir, volumeFile, jsonLimit)
	if err != nil {
		return description{}, err
	}
	return decodeDescription(p)
}

// preallocated reports whether the policy asks for preallocation.
func (d description) preallocated() bool { return d.Policy[preallocateKey] == "true" }

// Description returns volume.json as last read or written, and whether that is valid.
func (v *handle) Description() (d description, ok bool) {
	v.desc.mu.Lock()
	defer v.desc.mu.Unlock()
	return v.desc.value, v.desc.valid
}

// describe replaces volume.json. It calls adopt first, which must not block.
func (v *handle) describe(d description, adopt func(description)) error {
	if d.ID != v.id {
		return fmt.Errorf("describe volume %s: %w: the description belongs to volume %s", v.name, block.ErrInvalid, d.ID)
	}
	v.desc.mu.Lock()
	defer v.desc.mu.Unlock()
	d.Whole = v.desc.valid && v.desc.value.Whole
	adopt(d) // even if the disk is too full for the file
	return v.writeDescription(d)
}

// writeDescription replaces volume.json. Called with desc.mu held.
func (v *handle) writeDescription(d description) error {
	d.Size = v.Size()
	p, err := d.encode()
	if err != nil {
		return err
	}
	dir, err := v.disk.volumes.OpenDir(v.name)
	if err != nil {
		return fmt.Errorf("describe volume %s: %w", v.name, err)
	}
	defer dir.Close()
	if err := vfs.Replace(dir, volumeFile, p); err != nil {
		err = v.disk.failOnIOError(err)
		return fmt.Errorf("describe volume %s: %w", v.name, err)
	}
	v.desc.value, v.desc.valid = d, true
	return nil
}

// loadDescription reads volume.json and tolerates damage, which affects only offline readers.
func (v *handle) loadDescription(dir vfs.Dir) {
	var err error
	v.desc.value, err = readDescription(dir)
	v.desc.valid = err == nil && v.desc.value.ID == v.id
	if !v.desc.valid {
		v.disk.log.Warn("volume.json is missing or damaged; it will be rewritten", "disk_id", v.disk.name, "volume_id", v.name, "err", err)
	}
}

// setWhole updates volume.json. If a full disk prevents that, a file that would wrongly call the
// image whole is removed; the next seal restores it.
func (v *handle) setWhole(whole bool) error {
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
	return v.disk.failOnIOError(v.disk.inDir(v.name, func(dir vfs.Dir) error {
		if err := dir.Unlink(volumeFile); err != nil {
			return err
		}
		v.desc.value, v.desc.valid = description{}, false
		return dir.Sync()
	}))
}
