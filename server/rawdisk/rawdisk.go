// Package rawdisk formats listed block devices with XFS, mounts them by UUID, and maintains them.
// See DESIGN.md.
package rawdisk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Host manages the devices of one server.
type Host struct {
	Overwrite    []string // fingerprints of unknown data that formatting may destroy
	NoFollow     bool     // the server could replace the two directories by symbolic links
	Unrestricted bool     // the server is as privileged as this process

	data, mounts string
	dev, sys     string
	readLimit    time.Duration
}

// New takes the absolute paths of the server's data directory, and of the one for mount points.
// That is by default beside the data directory, so that erasing the data directory spares the disks.
func New(data, mounts string) *Host {
	return &Host{data: data, mounts: cmp.Or(mounts, data+"-disks"), dev: "/dev", sys: "/sys", readLimit: readLimit}
}

// Recorded is New with the directory for mount points that the last change used.
func Recorded(data string) *Host {
	h := New(data, "")
	if data == "" { // for Explain
		return h
	}
	if r, err := h.load(); err == nil && r.Mounts != "" { // every method reports the error
		h.mounts = r.Mounts
	}
	return h
}

// Disk is the state of a listed device, or of a file system that was made from one.
type Disk struct {
	Names   []string `json:"listedAs"`
	UUID    string   `json:"uuid,omitempty"`
	Path    string   `json:"path,omitempty"`   // its mount point, if that exists
	Device  string   `json:"device,omitempty"` // the kernel's present name for it, if it is mounted
	Problem string   `json:"problem,omitempty"`
	Seen    Hardware `json:"seen,omitzero"` // when it was last mounted
}

// Directory returns the name of the disk's mount point, or "" if it has no file system.
func (d Disk) Directory() string {
	if d.UUID == "" {
		return ""
	}
	return "xfs-" + d.UUID[:8]
}

// IsMountPoint reports whether a path is named like the mount point of a device.
func IsMountPoint(path string) bool {
	matched, _ := filepath.Match("xfs-"+strings.Repeat("[0-9a-f]", 8), filepath.Base(path))
	return matched
}

// Problems lists the problems of those disks that have one.
func Problems(disks []Disk) (list []string) {
	for _, d := range disks {
		if d.Problem != "" {
			list = append(list, d.Problem)
		}
	}
	return list
}

// Mounts returns the directory that holds the mount points.
func (h *Host) Mounts() string { return h.mounts }

// ServerIsNew reports whether the data directory shows no trace of a cluster.
func (h *Host) ServerIsNew() bool {
	return h.data != "" && !slices.ContainsFunc([]string{"raft", "disks.json"}, func(name string) bool {
		_, err := os.Lstat(filepath.Join(h.data, name))
		return !errors.Is(err, os.ErrNotExist)
	})
}

// ForgetCommand returns the command that calls Forget, for a message.
func (h *Host) ForgetCommand(name string) string {
	return "`gabion disk forget --data " + text.ShellWord(h.data) + " " + text.ShellWord(name) + "`"
}

// Privileged reports whether this process may mount file systems.
func Privileged() bool {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	return err == nil && sets[0].Effective&(1<<unix.CAP_SYS_ADMIN) != 0
}

// Prepare mounts all recorded file systems, and formats the listed devices that are new and blank.
// The problem of one device is no error, but part of its Disk.
func (h *Host) Prepare(ctx context.Context, listed []string) (disks []Disk, err error) {
	if len(listed) == 0 && !h.HasRecord() {
		return nil, nil
	}
	if !Privileged() {
		return nil, fmt.Errorf("%w: formatting and mounting devices needs CAP_SYS_ADMIN: run this as root, and in a container with the privileged flag", block.ErrPermission)
	}
	if err := os.MkdirAll(h.data, 0o700); err != nil {
		return nil, fmt.Errorf("%w: --data %s: %w", block.ErrIO, h.data, err)
	}
	err = h.locked(ctx, func(r *record) error {
		p := h.newPass(r, listed)
		clear(r.Problems)
		for _, f := range r.FileSystems {
			if h.ServerIsNew() && p.erased(ctx, f) {
				f.State = forgotten
			}
			if err := p.restore(ctx, f); err != nil {
				r.Problems[f.key()] = message(err)
			}
		}
		for _, name := range listed {
			if len(r.named(name, ready)) > 0 {
				continue
			}
			if f, err := p.admit(ctx, name, false); err != nil && f != nil {
				r.Problems[f.key()] = message(err)
			} else if err != nil {
				r.Problems[name] = message(err)
			}
		}
		disks = h.describe(r)
		// A member must start even if --data is full. A format has already saved what it depends on.
		if err := h.save(r); err != nil && h.ServerIsNew() {
			return cmp.Or(ctx.Err(), err)
		}
		return ctx.Err()
	})
	return disks, err
}

// key is the file system's key in record.Problems.
func (f *fileSystem) key() string { return f.UUID.String() }

// sentinels lists the kinds of this package's errors.
func sentinels() []error {
	return []error{
		ErrVacant, block.ErrPrecondition, block.ErrNotFound, block.ErrInvalid, block.ErrIO, block.ErrUnsupported, block.ErrPermission,
		block.ErrInUse, block.ErrUnavailable,
	}
}

// message returns an error's text without its sentinel.
func message(err error) string {
	for _, sentinel := range sentinels() {
		if rest, ok := strings.CutPrefix(err.Error(), sentinel.Error()+": "); ok {
			return rest
		}
	}
	return err.Error()
}

// Disks returns what Prepare has achieved, and a problem for each listed name that it has not seen.
// It needs no privileges, and changes nothing.
func (h *Host) Disks(listed []string) ([]Disk, error) {
	r, err := h.load()
	if err != nil {
		return nil, err
	}
	for _, name := range listed {
		if r.Problems[name] == "" && len(r.named(name, ready)) == 0 {
			r.Problems[name] = message(h.unprepared(name))
		}
	}
	return h.describe(r), nil
}

func (h *Host) describe(r *record) (disks []Disk) {
	problems := maps.Clone(r.Problems)
	for _, f := range r.FileSystems {
		d := Disk{Names: f.Names, UUID: f.UUID.String(), Problem: problems[f.key()], Seen: f.Seen}
		delete(problems, f.key())
		if f.Released || f.State != ready && d.Problem == "" {
			continue
		}
		if _, err := os.Lstat(h.point(f)); f.State == ready && !errors.Is(err, os.ErrNotExist) {
			d.Path = h.point(f)
		}
		if sys, _ := h.mounted(f); sys != "" && f.State == ready {
			d.Device, d.Problem = filepath.Base(sys), ""
		} else if d.Problem == "" {
			d.Problem = fmt.Sprintf("the file system %s, which was listed as %s, is not mounted or has failed: check the kernel log", f.UUID, f.Names[0])
		}
		disks = append(disks, d)
	}
	for _, name := range slices.Sorted(maps.Keys(problems)) {
		disks = append(disks, Disk{Names: []string{name}, Problem: problems[name]})
	}
	return disks
}

// prepared finds a device that Prepare has mounted. It works without the host's /dev, where only a
// kernel name can be checked against sysfs.
func (h *Host) prepared(name string) (string, error) {
	disks, err := h.Disks(nil)
	if err != nil {
		return "", err
	}
	kernelName := ""
	if d, err := h.lookUp(name); err == nil {
		kernelName = d.name()
	} else if filepath.Dir(name) == h.dev {
		kernelName = filepath.Base(name)
	}
	for _, d := range slices.Backward(disks) {
		if d.Device != "" && (d.Device == kernelName || kernelName == "" && slices.Contains(d.Names, name)) {
			return d.Path, nil
		}
	}
	return "", h.unprepared(name)
}

// unprepared returns the error of a server that would have to mount a device, but may not.
func (h *Host) unprepared(name string) error {
	return fmt.Errorf("%w: device %s is not mounted, and the server may not mount it. With the chart, list it in server.devices or server.nodeDevices. "+
		"With the Debian package, add it to --disk in server.env, and run `systemctl start gabion-disks`. "+
		"Otherwise run `gabion disk prepare --data %s --mounts %s --device %[2]s` as root", block.ErrPrecondition, text.ShellWord(name), text.ShellWord(h.data), text.ShellWord(h.mounts))
}

// Forget frees a name for another device. It keeps the file systems of the server's disks, whose
// paths are inUse, and fails if that leaves nothing to forget.
func (h *Host) Forget(ctx context.Context, name string, inUse []string) error {
	return h.locked(ctx, func(r *record) error {
		var used []string
		_, found := r.Problems[name]
		found = found || r.Pins[name] != ""
		for _, f := range r.FileSystems {
			// A server in a container sees the mount point in another directory.
			disk := slices.IndexFunc(inUse, func(path string) bool { return filepath.Base(path) == f.directory() })
			switch {
			case !slices.Contains(f.Names, name):
			case f.State == ready && disk >= 0:
				used = append(used, inUse[disk])
			default:
				f.State, found = forgotten, true
				delete(r.Problems, f.key())
			}
		}
		switch {
		case !found && len(used) > 0:
			return fmt.Errorf("%w: %s became the disk in %s, which the server still has: run `gabion disk remove NODE:%s` first",
				block.ErrInUse, name, used[0], text.ShellWord(used[0]))
		case !found:
			return fmt.Errorf("%w: %s does not record %s: give the name as it was listed, and the server's --data", block.ErrNotFound, h.recordPath(), name)
		}
		delete(r.Pins, name)
		delete(r.Problems, name)
		return h.save(r)
	})
}

// Plan is what a server's start would do with a listed name.
type Plan struct {
	Text      string
	Formatted bool   // the device has a Gabion file system
	Path      string // where that is mounted, if it is
}

// Explain returns the plan for a name, or the reason why the server would not use the device. It
// changes nothing, and works without a data directory.
func (h *Host) Explain(ctx context.Context, name string) (plan Plan, err error) {
	p := h.newPass(newRecord(), []string{name})
	if h.data != "" {
		if p.record, err = h.load(); err != nil {
			return plan, err
		}
	}
	if known := p.record.named(name, ready); len(known) > 0 {
		return p.explainKnown(ctx, known)
	}
	d, err := h.lookUp(name)
	if err != nil {
		return plan, err
	}
	s, err := h.superblock(ctx, d)
	switch {
	case err != nil:
		return plan, err
	case s.label == labelReady:
		plan = Plan{Text: fmt.Sprintf("it has the Gabion file system %s; the server mounts it, and never formats it", s.uuid), Formatted: true}
		f := &fileSystem{UUID: s.uuid}
		if sys, _ := h.mounted(f); sys != "" {
			plan.Path = h.point(f)
		}
		return plan, d.checkShape()
	case p.adoptable(s):
		return Plan{Text: "its formatting was interrupted; the server repeats it"}, nil
	}
	plan.Text = "a blank device of " + block.FormatSize(d.size()) + "; the server formats it with XFS"
	return plan, cmp.Or(p.checkPin(d, d.pin()), p.checkBlank(ctx, d))
}

func (p *pass) explainKnown(ctx context.Context, known []*fileSystem) (Plan, error) {
	for _, f := range slices.Backward(known) {
		if f.Released {
			continue
		}
		if sys, _ := p.mounted(f); sys != "" {
			return Plan{fmt.Sprintf("its file system %s is on %s, and mounted at %s", f.UUID, filepath.Base(sys), p.point(f)), true, p.point(f)}, nil
		}
		s, err := p.locate(ctx, f)
		return Plan{Text: fmt.Sprintf("its file system %s is on %s; the server mounts it", f.UUID, s.name()), Formatted: true}, err
	}
	return Plan{Text: "its disk was removed; the server ignores the name until a disk is added under it"}, nil
}

// Hold forbids new mounts of a file system, or permits them again. The name is its mount point, or
// the device on which it was last mounted. Hold needs no privileges, and unmounts nothing.
func (h *Host) Hold(ctx context.Context, name string, held bool) (d Disk, err error) {
	err = h.locked(ctx, func(r *record) error {
		found := slices.DeleteFunc(slices.Clone(r.FileSystems), func(f *fileSystem) bool {
			return !f.wanted() || name != f.Seen.Device && name != f.Seen.Alias && filepath.Base(name) != f.directory()
		})
		if len(found) != 1 {
			return fmt.Errorf("%w: %s records %d disks at %.80q: give the path that `gabion disk list` shows, and the server's --data",
				block.ErrNotFound, h.recordPath(), len(found), name)
		}
		f := found[0]
		f.Held, d = held, Disk{Names: f.Names, UUID: f.key(), Path: h.point(f), Seen: f.Seen}
		delete(r.Problems, f.key())
		return h.save(r)
	})
	return d, err
}

func (h *Host) endHoldCommand(f *fileSystem) string {
	return fmt.Sprintf("`gabion disk hold --data %s %s --undo`", text.ShellWord(h.data), f.directory())
}
