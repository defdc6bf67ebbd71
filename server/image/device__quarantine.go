package image

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

type reasonJSON struct {
	Type   string `json:"type"`
	Format int    `json:"format"`
	Reason string `json:"reason"`
}

func (d *device) moveAway(name, reason string) error {
	dir, err := d.volumes.OpenDir(name)
	if err != nil {
		return err
	}
	// The reason is only for the operator, so a full disk must not prevent the quarantine.
	err = vfs.Replace(dir, reasonFile, encodeJSON(reasonJSON{"gabion-quarantine", jsonFormat, reason}))
	_ = dir.Close()
	if err != nil && !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	taken, err := d.quarantined(name)
	if err != nil {
		return err
	}
	n := 1
	for slices.Contains(taken, name+"."+strconv.Itoa(n)) {
		n++
	}
	if err := d.volumes.Rename(name, d.quarantine, name+"."+strconv.Itoa(n)); err != nil {
		return err
	}
	return errors.Join(d.quarantine.Sync(), d.volumes.Sync())
}

// quarantined lists the directories in quarantine whose names start with name, which may be empty.
func (d *device) quarantined(name string) (list []string, err error) {
	entries, err := d.quarantine.ReadDir()
	for _, e := range entries {
		if e.Dir && strings.HasPrefix(e.Name, name) {
			list = append(list, e.Name)
		}
	}
	return list, err
}

func (d *device) purge(id block.VolumeID) error {
	list, err := d.quarantined(id.String() + ".")
	for _, name := range list {
		err = errors.Join(err, removeDir(d.quarantine, name))
	}
	if err != nil {
		return fmt.Errorf("purge volume %s on disk %s: %w", id, d.name, err)
	}
	return nil
}
