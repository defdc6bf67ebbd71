package device

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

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
