package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// device is a block device. Its methods read only sysfs.
type device struct {
	path string // of a node, as it was listed or found
	sys  string // its directory in sysfs, without links
}

// IsDevice reports whether a path is a block device, or looks like a missing one.
func IsDevice(path string) bool {
	info, err := os.Stat(path)
	if err != nil {
		return strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/dev/shm/")
	}
	return info.Mode().Type() == os.ModeDevice
}

// lookUp returns the device that a path means now.
func (h *Host) lookUp(path string) (device, error) {
	var st unix.Stat_t
	switch err := unix.Stat(path, &st); {
	case errors.Is(err, unix.ENOENT):
		return device{}, fmt.Errorf("%w: there is no device %s: check the name with `lsblk`", block.ErrNotFound, path)
	case err != nil:
		return device{}, fmt.Errorf("%w: device %s: %w", block.ErrIO, path, err)
	case st.Mode&unix.S_IFMT != unix.S_IFBLK:
		return device{}, fmt.Errorf("%w: %s is not a block device: check the name with `lsblk`", block.ErrInvalid, path)
	}
	sys, err := h.sysfsOf(st.Rdev)
	if err != nil {
		return device{}, fmt.Errorf("%w: %s is not in sysfs (%w): check that the device exists, and that /sys is mounted", block.ErrNotFound, path, err)
	}
	d := device{path, sys}
	if onNBD(sys) {
		return device{}, fmt.Errorf("%w: %s is on a network block device, such as a Gabion volume: use a local disk", block.ErrPrecondition, path)
	}
	return d, nil
}

func (h *Host) sysfsOf(number uint64) (string, error) {
	return filepath.EvalSymlinks(fmt.Sprintf("%s/dev/block/%d:%d", h.sys, unix.Major(number), unix.Minor(number)))
}

// node returns the path in /dev for a name in sysfs.
func (h *Host) node(name string) string {
	return filepath.Join(h.dev, strings.ReplaceAll(name, "!", "/"))
}

// means reports whether a name leads to a device now.
func (h *Host) means(name string, d device) bool {
	found, err := h.lookUp(name)
	return err == nil && found.sys == d.sys
}

// candidates returns the loop devices, or the others, on which a file system could be mounted.
func (h *Host) candidates(loop bool) (list []device) {
	for _, name := range entries(h.sys + "/block") {
		if strings.HasPrefix(name, "loop") != loop {
			continue
		}
		d, err := h.lookUp(h.node(name))
		if err == nil && d.size() >= minSize && len(d.holders()) == 0 {
			list = append(list, d)
		}
	}
	return list
}

// onNBD reports whether a device is an NBD device, a partition of one, or stacked on one.
func onNBD(sys string) bool {
	if strings.Contains(sys, "/block/nbd") {
		return true
	}
	return slices.ContainsFunc(entries(sys+"/slaves"), func(name string) bool {
		below, err := filepath.EvalSymlinks(filepath.Join(sys, "slaves", name))
		return err == nil && onNBD(below)
	})
}

func entries(dir string) (names []string) {
	list, _ := os.ReadDir(dir)
	for _, e := range list {
		names = append(names, e.Name())
	}
	return names
}

// attribute returns "" for one that the device lacks.
func (d device) attribute(name string) string {
	b, _ := os.ReadFile(filepath.Join(d.sys, name))
	return strings.TrimSpace(string(b))
}

func (d device) name() string      { return filepath.Base(d.sys) }
func (d device) isLoop() bool      { return strings.HasPrefix(d.name(), "loop") }
func (d device) holders() []string { return entries(d.sys + "/holders") }

func (d device) size() int64 {
	sectors, _ := strconv.ParseInt(d.attribute("size"), 10, 54)
	return sectors << 9
}

func (d device) partitions() []string {
	return slices.DeleteFunc(entries(d.sys), func(name string) bool { return d.attribute(name+"/partition") == "" })
}

// pin identifies the hardware. Without a serial number, it is valid only until the next boot.
func (d device) pin() string {
	for _, name := range []string{"wwid", "device/wwid", "serial", "device/serial", "dm/uuid", "md/uuid", "loop/backing_file"} {
		if serial := d.attribute(name); serial != "" {
			return fmt.Sprintf("%q of %d bytes", serial, d.size())
		}
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return fmt.Sprintf("%s of %d bytes, number %s of boot %s", d.name(), d.size(), d.attribute("diskseq"), strings.TrimSpace(string(boot)))
}

// sameHardware compares two pins. It ignores the size of a device that has a serial number.
func sameHardware(a, b string) bool {
	a, _, _ = strings.Cut(a, `" of `)
	b, _, _ = strings.Cut(b, `" of `)
	return a == b
}

const maxSerial = 80 // bytes

// Hardware tells an operator which drive a disk is.
type Hardware struct {
	Device string `json:"device,omitempty"` // such as /dev/sdb
	Alias  string `json:"alias,omitempty"`  // its listed name in /dev/disk, if any
	Serial string `json:"serial,omitempty"`
}

// HardwareOf describes the block device with a number. It reads only sysfs.
func HardwareOf(number uint64) Hardware {
	h := New("", "")
	sys, err := h.sysfsOf(number)
	if err != nil {
		return Hardware{}
	}
	return h.hardware(device{sys: sys}, nil)
}

// hardware uses those of the names that mean the device now.
func (h *Host) hardware(d device, names []string) Hardware {
	found := Hardware{Device: h.node(d.name()), Serial: d.serial()}
	for _, name := range slices.Backward(names) {
		switch {
		case !h.means(name, d):
		case strings.HasPrefix(name, h.dev+"/disk/"):
			found.Alias = name
		default:
			found.Device = name
		}
	}
	return found
}

// observe records the device that a file system is on.
func (h *Host) observe(f *fileSystem, sys string) {
	d := device{sys: sys}
	f.Seen, f.Pin = h.hardware(d, f.Names), d.pin()
}

// serial returns the number on the drive's label or, failing that, another identifier.
func (d device) serial() string {
	if d.attribute("partition") != "" {
		d.sys = filepath.Dir(d.sys)
	}
	page, _ := os.ReadFile(filepath.Join(d.sys, "device/vpd_pg80"))
	_, file := filepath.Split(d.attribute("loop/backing_file"))
	for _, s := range []string{
		d.attribute("device/serial"), d.attribute("serial"), string(page[min(4, len(page)):]), // NVMe, virtio, SCSI and SATA
		d.attribute("wwid"), d.attribute("device/wwid"), d.attribute("dm/uuid"), d.attribute("md/uuid"), file,
	} {
		if word := strings.Join(strings.FieldsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }), "_"); word != "" {
			return word[:min(len(word), maxSerial)]
		}
	}
	return ""
}

const (
	minSize = 300 << 20 // of XFS

	labelReady      = "gabion"
	labelUnfinished = "gabion-new"
)

// superblock identifies an XFS file system. It is zero for any other content.
type superblock struct {
	uuid  block.UUID
	label string
}

// parseSuperblock parses the output of `blkid -o export`.
func parseSuperblock(output string) superblock {
	fields := map[string]string{}
	for line := range strings.Lines(output) {
		key, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		fields[key] = value
	}
	uuid, err := block.ParseUUID(fields["UUID"])
	if err != nil || uuid.IsZero() || fields["TYPE"] != "xfs" {
		return superblock{}
	}
	return superblock{uuid, fields["LABEL"]}
}

func (h *Host) reader(d device) runner {
	return runner{limit: h.readLimit, device: d.path, sys: d.sys}
}

func (h *Host) superblock(ctx context.Context, d device) (superblock, error) {
	out, err := h.reader(d).run(ctx, "blkid", "-p", "-o", "export", d.path)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && slices.Contains([]int{2, 8}, exit.ExitCode()) {
		return superblock{}, nil // none, or several; checkBlank finds out more
	}
	return parseSuperblock(out), err
}

// sighting is a device with one of Gabion's labels.
type sighting struct {
	device
	superblock
}

// search reads the superblocks of all devices at once, so that hung ones cost one time limit.
// It ignores unreadable devices, but fails if it cannot run blkid.
func (h *Host) search(ctx context.Context, devices []device) ([]sighting, error) {
	found, errs := make([]sighting, len(devices)), make([]error, len(devices))
	var wg sync.WaitGroup
	for i, d := range devices {
		found[i].device = d
		wg.Go(func() { found[i].superblock, errs[i] = h.superblock(ctx, d) })
	}
	wg.Wait()
	for _, err := range errs {
		if err != nil && !errors.Is(err, block.ErrIO) {
			return nil, err
		}
	}
	return slices.DeleteFunc(found, func(s sighting) bool { return s.label != labelReady && s.label != labelUnfinished }), nil
}

func refusal(d device, format string, args ...any) error {
	return fmt.Errorf("%w: %s was left unchanged, because %s", block.ErrPrecondition, d.path, fmt.Sprintf(format, args...))
}

// checkShape makes the checks that need no I/O.
func (d device) checkShape() error {
	holders, partitions := d.holders(), d.partitions()
	switch {
	case d.attribute("partition") != "":
		return refusal(d, "it is a partition: use a whole device, or mount a file system and name its directory")
	case len(holders) > 0:
		return refusal(d, "it is a part of %s (LVM, RAID, multipath or encryption): use the device on top, or another one", strings.Join(holders, ", "))
	case len(partitions) > 0:
		return refusal(d, "it has partitions (%s): %s", strings.Join(partitions, ", "), eraseAdvice(d))
	case d.attribute("ro") != "0":
		return refusal(d, "it is read-only: use another device")
	case d.size() < minSize:
		return refusal(d, "it has only %s: use a device of %s or more", block.FormatSize(d.size()), block.FormatSize(minSize))
	}
	return nil
}

func eraseAdvice(d device) string {
	return fmt.Sprintf("use another device or, if `lsblk -f` shows that its data is not needed, erase it with `wipefs --all %s`", d.path)
}

// checkUnused opens the device exclusively, which also detects the mounts of other namespaces.
func (d device) checkUnused() error {
	f, err := os.OpenFile(d.path, os.O_RDONLY|unix.O_EXCL, 0)
	switch {
	case errors.Is(err, unix.EBUSY):
		return refusal(d, "it is mounted, or in use as swap or by another program: use another device")
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%w: this process may not open %s: run it as root, and in a container with the privileged flag", block.ErrPermission, d.path)
	case err != nil:
		return refusal(d, "it cannot be opened (%v): use another device", err)
	}
	return f.Close()
}
