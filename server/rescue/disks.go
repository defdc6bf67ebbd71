package rescue

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Disks is a set of disks of one cluster, locked against servers. It is not safe for concurrent use.
type Disks struct {
	all []*disk
	// Doubts has a sentence for each disk whose mount may hide flushed writes. Even a disk that
	// shows no image of a volume may have one in its log, so a doubt leaves every volume unproven.
	Doubts []string
}

type disk struct {
	*image.OfflineDisk
	path                string
	images, quarantined []block.VolumeID
}

// Open locks the disks in the given directories. ErrInUse: a server holds one. ErrInvalid: there is
// none, one is given twice, or they belong to different clusters.
func Open(fs vfs.FS, paths []string) (*Disks, error) { return open(fs, paths, doubtMount) }

func open(fs vfs.FS, paths []string, doubt func(path string) string) (*Disks, error) {
	if len(paths) == 0 {
		return nil, fmt.Errorf("%w: no disk is given", block.ErrInvalid)
	}
	d := new(Disks)
	for _, path := range paths {
		if err := d.add(fs, path); err != nil {
			d.Close()
			return nil, err
		}
		if why := doubt(path); why != "" {
			d.Doubts = append(d.Doubts, path+" "+why)
		}
	}
	return d, nil
}

func (d *Disks) add(fs vfs.FS, path string) error {
	id, err := image.Probe(fs, path)
	if errors.Is(err, block.ErrNotFound) {
		return fmt.Errorf("%w: give the directory that contains gabion.json, and check that it is mounted", err)
	}
	if err != nil {
		return err
	}
	for _, other := range d.all {
		switch {
		case other.Disk == id.Disk:
			return fmt.Errorf("%w: %s and %s are both disk %s: give it once, and if one is a copy, give the newer", block.ErrInvalid, other.path, path, id.Disk)
		case other.Cluster != id.Cluster || other.Geometry != id.Geometry:
			return fmt.Errorf("%w: %s belongs to cluster %s, but %s to cluster %s: give the disks of one cluster at a time",
				block.ErrInvalid, other.path, other.Cluster, path, id.Cluster)
		}
	}
	added := &disk{path: path}
	added.OfflineDisk, err = image.OpenOffline(fs, path)
	if errors.Is(err, block.ErrInUse) {
		return fmt.Errorf("%w: stop the server or the other rescue that uses it", err)
	}
	if err != nil {
		return err
	}
	d.all = append(d.all, added)
	if added.images, err = added.Images(); err == nil {
		added.quarantined, err = added.Quarantined()
	}
	if err != nil {
		return fmt.Errorf("disk %s: %w: repair its file system, or leave it out", path, err)
	}
	return nil
}

// Close releases the disks.
func (d *Disks) Close() {
	for _, one := range d.all {
		_ = one.Close() // nothing was written
	}
}

// List describes every volume and snapshot on the disks, by name. It reads no data.
func (d *Disks) List() []Volume {
	ids := map[block.VolumeID]bool{}
	for _, one := range d.all {
		for _, id := range slices.Concat(one.images, one.quarantined) {
			ids[id] = true
		}
	}
	list := make([]Volume, 0, len(ids))
	for id := range maps.Keys(ids) {
		v := d.openVolume(id)
		list = append(list, v.survey())
		v.close()
	}
	slices.SortFunc(list, func(a, b Volume) int { return cmp.Or(cmp.Compare(a.Name, b.Name), a.ID.Compare(b.ID.UUID)) })
	return list
}

// Find returns the volume with an id, or else a name, or else the claim NAMESPACE/NAME. ErrInvalid:
// several match.
func (d *Disks) Find(text string) (block.VolumeID, error) {
	if id, err := block.ParseUUID(text); err == nil {
		if id := (block.VolumeID{UUID: id}); slices.ContainsFunc(d.all, func(one *disk) bool { return slices.Contains(one.images, id) }) {
			return id, nil
		}
	}
	var found block.VolumeID
	var candidates []string
	all, relation := d.List(), "are named"
	matches := func(v Volume) bool { return v.Name == text || v.ID.String() == text }
	if !slices.ContainsFunc(all, matches) {
		relation, matches = "record the claim", func(v Volume) bool { return v.Claim == text && v.Kind != "snapshot" }
	}
	for _, v := range all {
		if text != "" && matches(v) {
			found, candidates = v.ID, append(candidates, fmt.Sprintf("%s (%s)", v.ID, block.FormatSize(v.Size)))
		}
	}
	switch len(candidates) {
	case 0:
		return found, fmt.Errorf("volume %.80q: %w on these disks: see `gabion rescue list DISK...`", text, block.ErrNotFound)
	case 1:
		return found, nil
	}
	return block.VolumeID{}, fmt.Errorf("%w: %d volumes %s %.80q: give one of the ids %s", block.ErrInvalid, len(candidates), relation, text, strings.Join(candidates, ", "))
}

// checkOutside refuses to create a file in one of the disks.
func (d *Disks) checkOutside(path string) error {
	for dir := atomicfile.Parent(path); ; dir += "/.." {
		here, err := os.Stat(dir)
		if err != nil {
			return fmt.Errorf("the directory of %s: %w", path, err)
		}
		for _, one := range d.all {
			if root, err := os.Stat(one.path); err == nil && os.SameFile(root, here) {
				return fmt.Errorf("%w: %s is inside disk %s, which rescue never writes to: choose another directory", block.ErrInvalid, path, one.path)
			}
		}
		if above, err := os.Stat(dir + "/.."); err != nil || os.SameFile(above, here) {
			return nil //nolint:nilerr // the search ends at the first directory that it may not enter
		}
	}
}
