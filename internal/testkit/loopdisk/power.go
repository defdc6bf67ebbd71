package loopdisk

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Cache is the write cache of a device. The kernel makes a write durable differently for each.
type Cache string

const (
	// NoCache keeps every completed write, as a drive with power-loss protection does.
	NoCache Cache = "write-through"
	// VolatileCache loses every write since the last flush.
	VolatileCache Cache = "write-back"
	// VolatileCacheWithFUA also keeps the writes with FUA. Only one such disk may exist at a time.
	VolatileCacheWithFUA Cache = "fua"
)

// spareDevice is the variable that names an unused device of the kernel's NBD driver.
const spareDevice = "GABION_TEST_DEVICE"

// Caches lists the caches that this machine can model.
func Caches() []Cache {
	if os.Getenv(spareDevice) == "" {
		return []Cache{NoCache, VolatileCache}
	}
	return []Cache{NoCache, VolatileCache, VolatileCacheWithFUA}
}

// Format describes a file system.
type Format struct {
	Type        string // as in mkfs.TYPE
	Mkfs, Mount string // options, as on a command line
	ExternalLog bool   // of XFS. Its device has no FUA.
	NeedsCheck  bool   // it has no journal, so a boot runs e2fsck
}

// Powered is a file system in memory whose device can lose power.
type Powered struct {
	// Point is where the disk is mounted.
	Point string

	format Format
	memory string         // a tmpfs with the images
	media  []*medium      // of the data, and of an external log
	loop   string         // the file that the mounted loop device reads
	before []func() error // what precedes the unmount
	after  []func() error // what follows it, last entry first
}

const poweredSize = 512 << 20

// MountPowered mounts a new file system until the test ends.
func MountPowered(tb testing.TB, format Format, cache Cache) *Powered {
	tb.Helper()
	testkit.Need(tb, "mkfs."+format.Type, "losetup", "nbdfuse")
	if err := unix.Access("/dev/fuse", unix.W_OK); err != nil || os.Geteuid() != 0 {
		testkit.Unavailable(tb, "a disk that loses power needs root and FUSE")
	}
	d := &Powered{Point: tb.TempDir(), format: format, memory: tb.TempDir()}
	testkit.Check(tb, unix.Mount("images", d.memory, "tmpfs", 0, "size=0,mode=700"))
	tb.Cleanup(func() { testkit.Check(tb, errors.Join(d.unmount(), unix.Unmount(d.memory, unix.MNT_DETACH))) })
	testkit.Check(tb, d.mkfs())
	var devices []string
	for i, image := range d.images("blank") {
		if i > 0 && cache == VolatileCacheWithFUA {
			cache = VolatileCache
		}
		device, err := d.powerOn(image, cache)
		testkit.Check(tb, err)
		devices = append(devices, device)
	}
	testkit.Check(tb, d.mount(devices, d.images("blank")[0]+".export/nbd"))
	return d
}

// images returns the files of one state of the disk.
func (d *Powered) images(state string) []string {
	path := filepath.Join(d.memory, state)
	if d.format.ExternalLog {
		return []string{path + ".data", path + ".log"}
	}
	return []string{path + ".data"}
}

func (d *Powered) mkfs() error {
	images, options := d.images("blank"), strings.Fields(d.format.Mkfs)
	if d.format.ExternalLog {
		options = append(options, "-l", "size=64m,logdev="+images[1])
		if err := errors.Join(os.WriteFile(images[1], nil, 0o600), os.Truncate(images[1], poweredSize)); err != nil {
			return err
		}
	}
	return format(images[0], d.format.Type, poweredSize, options...)
}

// powerOn attaches a device to an image. The image has what reads return, and its copy is the medium.
func (d *Powered) powerOn(image string, cache Cache) (string, error) {
	if err := copySparse(image, image+".medium"); err != nil {
		return "", err
	}
	file, err := os.OpenFile(image+".medium", os.O_RDWR, 0)
	if err != nil {
		return "", err
	}
	q := &queue{medium: &medium{volatile: cache != NoCache, file: file}}
	d.media, d.after = append(d.media, q.medium), append(d.after, file.Close)
	if cache == VolatileCacheWithFUA {
		nbd, err := q.connect(image, poweredSize, os.Getenv(spareDevice))
		if err == nil {
			d.after = append(d.after, nbd.detach)
		}
		return nbd.path, err
	}
	unexport, err := q.export(image, image+".export/nbd")
	if err != nil {
		return "", err
	}
	d.after = append(d.after, func() error { unexport(); return nil })
	loop, err := d.attach(image+".export/nbd", "--direct-io=on")
	if err != nil || cache != NoCache {
		return loop, err
	}
	restore, err := WriteThrough(loop)
	if err == nil {
		d.before = append(d.before, restore)
	}
	return loop, err
}

// attach attaches a loop device that the kernel releases at the unmount, even if the test crashes.
func (d *Powered) attach(file string, options ...string) (string, error) {
	loop, err := attachLoop(file, options...)
	if err != nil {
		return "", err
	}
	holder, err := os.Open(loop.path)
	if err == nil {
		d.before = append(d.before, holder.Close)
	}
	return loop.path, errors.Join(err, loop.detach())
}

func (d *Powered) mount(devices []string, loop string) error {
	options := strings.Fields(d.format.Mount)
	if d.format.ExternalLog {
		options = append(options, "-o", "logdev="+devices[1])
	}
	err := run(slices.Concat([]string{"mount", "-t", d.format.Type}, options, []string{devices[0], d.Point})...)
	if err == nil {
		d.loop = loop
	}
	return err
}

func (d *Powered) unmount() (err error) {
	for _, step := range d.before {
		err = errors.Join(err, step())
	}
	if d.loop != "" {
		err = errors.Join(err, Release(d.loop, d.Point))
	}
	for _, step := range slices.Backward(d.after) {
		err = errors.Join(err, step())
	}
	d.media, d.loop, d.before, d.after = nil, "", nil, nil
	return err
}

// Cut saves under a name what a power cut would leave now. The disk keeps working. It may be in use,
// unless it has an external log.
func (d *Powered) Cut(tb testing.TB, name string) {
	tb.Helper()
	if d.media == nil {
		tb.Fatal("a disk cannot be cut after its restart")
	}
	for i, image := range d.images(name) {
		testkit.Check(tb, d.media[i].save(image))
	}
}

// Restart mounts what Cut has saved, in place of the disk. No process may be using the disk.
func (d *Powered) Restart(tb testing.TB, name string) {
	tb.Helper()
	testkit.Check(tb, d.unmount())
	images := d.images(name)
	if d.format.NeedsCheck {
		const repaired = 1
		out, err := exec.Command("e2fsck", "-f", "-y", images[0]).CombinedOutput()
		if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || exit.ExitCode() != repaired) {
			tb.Fatalf("e2fsck: %v: %s", err, out)
		}
	}
	var devices []string
	for _, image := range images {
		device, err := d.attach(image)
		testkit.Check(tb, err)
		devices = append(devices, device)
	}
	testkit.Check(tb, d.mount(devices, images[0]))
}
