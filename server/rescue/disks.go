package rescue

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/mountinfo"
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

// doubtMount says why the files in a directory may lack flushed writes, or returns "". After a
// power cut, such writes can be in the file system's log alone.
func doubtMount(path string) string {
	mounts, err := mountinfo.Read("/proc/self/mountinfo")
	if err != nil {
		return fmt.Sprintf("%s (%v): check that /proc is mounted", unknownMount, err)
	}
	id, err := mountID(path)
	if err != nil {
		return fmt.Sprintf("%s (%v)", unknownMount, err)
	}
	return doubtIn(mounts, id)
}

const unknownMount = "is on an unknown mount, whose log may not be replayed"

// mountID returns the id of a file's mount. statx has it only since Linux 5.8, and a seccomp filter
// may refuse that call.
func mountID(path string) (int, error) {
	f, err := os.OpenFile(path, unix.O_PATH, 0)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	name := fmt.Sprintf("/proc/self/fdinfo/%d", f.Fd())
	info, err := os.ReadFile(name)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(info)) {
		if id, ok := strings.CutPrefix(line, "mnt_id:"); ok {
			return strconv.Atoi(strings.TrimSpace(id))
		}
	}
	return 0, fmt.Errorf("%w: %s has no mnt_id", block.ErrUnsupported, name)
}

// doubtIn is doubtMount for the mount with that id.
func doubtIn(mounts []mountinfo.Mount, id int) string {
	i := slices.IndexFunc(mounts, func(m mountinfo.Mount) bool { return m.ID == id })
	if i < 0 {
		return unknownMount + ": run the command where the disk was mounted, and not in a chroot"
	}
	for _, option := range mounts[i].SuperOptions {
		// btrfs has lists such as rescue=usebackuproot:nologreplay.
		for word := range strings.SplitSeq(strings.TrimPrefix(option, "rescue="), ":") {
			if slices.Contains([]string{"norecovery", "noload", "nologreplay", "disable_roll_forward"}, word) {
				return "is mounted with " + word + ", which hides the flushed writes in its log: mount it, or a writable copy, without that option"
			}
		}
	}
	return ""
}
