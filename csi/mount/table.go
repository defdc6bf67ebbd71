package mount

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/mountinfo"
)

// Entry is one mount.
type Entry struct {
	ID, Parent int
	// The file system's device; for a bound node, that of the file system containing it; for a
	// replay layer, the device below it.
	Number        Number
	Node          Number // the device of a bind-mounted device node; otherwise zero
	Root          string // path within the file system
	Point         string
	Type          string // file system type
	Source        string // the device name given at mount time; displayed, never compared
	ReadOnly      bool   // this mount is read-only
	SuperReadOnly bool   // the whole file system is read-only, possibly after an error
	// An ext4 that rejects writes after its first error, which not all kernels report as
	// SuperReadOnly.
	StopsOnError bool
	Unreplayed   bool   // the journal was not replayed, so recent writes may be missing
	View         Number // the loop device, for a read-only view of Node; otherwise zero
	Layer        Number // the replay layer that is mounted in place of Number; otherwise zero
}

// deleted is the suffix that the kernel appends to the root of a mount whose file was unlinked.
const deleted = "//deleted"

// Orphaned reports whether the mounted file was deleted. For a device node, the device is gone.
func (e Entry) Orphaned() bool { return strings.HasSuffix(e.Root, deleted) }

// Table is a mount table.
type Table []Entry

// At returns the topmost mount at a path.
func (t Table) At(point string) (Entry, bool) {
	for _, e := range t {
		covered := func(o Entry) bool { return o.Point == point && o.Parent == e.ID && o.ID != e.ID }
		if e.Point == point && !slices.ContainsFunc(t, covered) {
			return e, true
		}
	}
	return Entry{}, false
}

// FileSystemOf returns the mounts of the file system on a device.
func (t Table) FileSystemOf(n Number) (list Table) {
	return t.Where(func(e Entry) bool { return e.Number == n && e.Node == Number{} })
}

// NodesOf returns the mounts of a device's node. It omits orphaned mounts, because their device
// number may have been reused.
func (t Table) NodesOf(n Number) (list Table) {
	return t.Where(func(e Entry) bool { return e.Node == n && !e.Orphaned() })
}

// OrphansOf returns the node mounts of removed devices that had number n.
func (t Table) OrphansOf(n Number) (list Table) {
	return t.Where(func(e Entry) bool { return e.Node == n && e.Orphaned() })
}

// Where returns the mounts that keep accepts.
func (t Table) Where(keep func(Entry) bool) (list Table) {
	for _, e := range t {
		if keep(e) {
			list = append(list, e)
		}
	}
	return list
}

// Points returns the mount points.
func (t Table) Points() (list []string) {
	for _, e := range t {
		list = append(list, e.Point)
	}
	return list
}

// Table reads the mount table of the calling thread's mount namespace. The only mount points that
// it looks up are those that may be device nodes.
func (l *Linux) Table() (Table, error) {
	infos, err := mountinfo.Read("/proc/thread-self/mountinfo")
	if err != nil {
		return nil, fmt.Errorf("%w: mount table: %w", block.ErrIO, err)
	}
	table := make(Table, 0, len(infos))
	for _, i := range infos {
		table = append(table, entry(i))
	}
	return table, nil
}

func entry(i mountinfo.Mount) Entry {
	e := Entry{
		ID: i.ID, Parent: i.Parent,
		Number: Number{Major: i.Major, Minor: i.Minor},
		Root:   i.Root, Point: i.Point, Type: i.Type, Source: i.Source,
		ReadOnly:      slices.Contains(i.Options, "ro"),
		SuperReadOnly: slices.ContainsFunc(i.SuperOptions, takesNone),
		StopsOnError:  slices.Contains(i.SuperOptions, "errors=remount-ro"),
		Unreplayed:    slices.Contains(i.SuperOptions, "norecovery"),
	}
	if e.SuperReadOnly && (e.Type == string(Ext4) || e.Type == string(XFS)) {
		if layer, ok := layerAt(e.Number); ok {
			e.Number, e.Layer = layer.Of, e.Number
		}
	}
	// Device nodes are on in-memory file systems, so this lookup never blocks.
	if e.Root != "/" && (e.Type == "devtmpfs" || e.Type == "tmpfs") {
		var st unix.Stat_t
		if unix.Lstat(e.Point, &st) == nil && st.Mode&unix.S_IFMT == unix.S_IFBLK {
			e.Node = number(st.Rdev)
		}
		if v, ok := viewAt(e.Node); ok {
			e.Node, e.View = v.Of, e.Node
		}
	}
	return e
}

// takesNone reports whether a superblock option means that writes are rejected. On newer kernels
// ext4 stays "rw" after an error and adds a separate option.
func takesNone(option string) bool {
	return option == "ro" || option == "emergency_ro" || option == "shutdown"
}

func number(dev uint64) Number { return Number{Major: unix.Major(dev), Minor: unix.Minor(dev)} }

// Resolve returns path as it appears in the mount table. It resolves symbolic links in the parent
// but does not look up the last component, which may be a mount whose device is gone.
func (l *Linux) Resolve(path string) (string, error) {
	if !filepath.IsAbs(path) || strings.ContainsRune(path, 0) {
		return "", fmt.Errorf("%w: path %.200q: it must be absolute", block.ErrInvalid, path)
	}
	path = filepath.Clean(path)
	if path == "/" {
		return "", fmt.Errorf("%w: path /: a volume cannot be mounted there", block.ErrInvalid)
	}
	parent, err := filepath.EvalSymlinks(filepath.Dir(path))
	switch {
	case os.IsNotExist(err):
		return "", fmt.Errorf("%w: directory %s", block.ErrNotFound, filepath.Dir(path))
	case err != nil:
		return "", fmt.Errorf("%w: directory %s: %w", block.ErrIO, filepath.Dir(path), err)
	}
	return filepath.Join(parent, filepath.Base(path)), nil
}
