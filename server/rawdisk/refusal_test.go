package rawdisk

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// lvmLabel returns sector 1 of an LVM physical volume.
func lvmLabel() []byte {
	b := make([]byte, 512)
	copy(b, "LABELONE\x01")
	copy(b[20:], "\x20\x00\x00\x00LVM2 001"+strings.Repeat("a", 32))
	binary.LittleEndian.PutUint32(b[16:], ^crc32.Update(^uint32(0xf597a6cf), crc32.IEEETable, b[20:]))
	return b
}

// dosTable returns sector 0 of a disk with one partition.
func dosTable() []byte {
	b := make([]byte, 512)
	copy(b[446:], "\x00\x00\x00\x00\x83\x00\x00\x00\x00\x08\x00\x00\x00\x00\x01\x00")
	copy(b[510:], "\x55\xaa")
	return b
}

// backupGPT returns the last 33 sectors of a disk with an empty GPT.
func backupGPT() []byte {
	const last = minSize/512 - 1
	b, le := make([]byte, 33*512), binary.LittleEndian
	table, header := b[:32*512], b[32*512:]
	copy(header, "EFI PART\x00\x00\x01\x00\x5c")
	for at, sector := range map[int]uint64{24: last, 32: 1, 40: 34, 48: last - 33, 72: last - 32} {
		le.PutUint64(header[at:], sector)
	}
	le.PutUint32(header[80:], 128)
	le.PutUint32(header[84:], 128)
	le.PutUint32(header[88:], crc32.ChecksumIEEE(table))
	le.PutUint32(header[16:], crc32.ChecksumIEEE(header[:92]))
	return b
}

// bothRefuse checks a listed device, and one that is added.
func (m *machine) bothRefuse(name, reason string) {
	m.t.Helper()
	m.refuses(name, reason)
	if _, err := m.add(m.path(name)); err == nil || !strings.Contains(err.Error(), reason) {
		m.t.Errorf("Add: want %q, got %v", reason, err)
	}
}

func TestADeviceInUseStaysUnchanged(t *testing.T) {
	type fill func(*testing.T, mounttest.Disk)
	program := func(name string, flags ...string) fill {
		return func(t *testing.T, d mounttest.Disk) { mounttest.Sh(t, name, append(flags, d.Path)...) }
	}
	write := func(at int64, b []byte) fill { return func(t *testing.T, d mounttest.Disk) { d.Write(t, at, b) } }
	for reason, fill := range map[string]fill{
		"signature (ext4)":        program("mkfs.ext4", "-q"),
		"signature (xfs)":         program("mkfs.xfs", "-q"),
		"signature (swap)":        program("mkswap"),
		"signature (LVM2_member)": write(512, lvmLabel()),
		"signature (dos)":         write(0, dosTable()),
		"signature (gpt)":         write(minSize-33*512, backupGPT()),
		"unknown format":          write(0, []byte("SPDKBLOB")),
		"holds data":              write(minSize/2, []byte("in the middle")),
		"add --overwrite":         write(minSize-1, []byte{1}),
		"has partitions": func(t *testing.T, d mounttest.Disk) {
			mounttest.Sh(t, "addpart", d.Path, "1", "2048", "2048")
			t.Cleanup(func() { mounttest.Sh(t, "delpart", d.Path, "1") })
		},
		"in use": func(t *testing.T, d mounttest.Disk) {
			f := testkit.Must(os.OpenFile(d.Path, os.O_RDONLY|unix.O_EXCL, 0))
			t.Cleanup(func() { f.Close() })
		},
		"has only 1MiB": func(t *testing.T, d mounttest.Disk) { d.Grow(t, 1<<20) },
	} {
		t.Run(reason, func(t *testing.T) {
			m := newMachine(t)
			d := m.plug("sdb")
			fill(t, d)
			staysUnchanged(t, d.File)
			m.bothRefuse("sdb", reason)
		})
	}
}

// The test provides its own sysfs, because the kernel may have no device mapper.
func TestADeviceWithAHolderStaysUnchanged(t *testing.T) {
	m := newMachine(t)
	d := m.plug("sdb")
	staysUnchanged(t, d.File)
	loop := testkit.Must(m.lookUp(d.Path))
	m.sys = t.TempDir()
	testkit.Check(t, os.MkdirAll(filepath.Join(m.sys, "dev/block", loop.attribute("dev"), "holders/dm-7"), 0o700))
	m.bothRefuse("sdb", "it is a part of dm-7")
}

// Reads of this device fail, but writes would succeed.
func TestAnUnreadableDeviceStaysUnchanged(t *testing.T) {
	m := newMachine(t)
	testkit.Need(t, "nbdfuse", "nbdkit")
	if _, err := os.Stat("/dev/fuse"); err != nil {
		testkit.Unavailable(t, "FUSE is missing")
	}
	image, dir := filepath.Join(t.TempDir(), "image"), t.TempDir()
	testkit.Check(t, errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, minSize)))
	mounttest.Sh(t, "mkfs.ext4", "-q", image)
	staysUnchanged(t, image)
	fuse := exec.Command("nbdfuse", dir+"/nbd", "--command", "nbdkit", "-s", "--filter=error", "file", image, "error=EIO", "error-pread-rate=1")
	testkit.Check(t, fuse.Start())
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH); fuse.Process.Kill(); fuse.Wait() })
	testkit.Succeeds(t, time.Minute, func() error { _, err := os.Stat(dir + "/nbd"); return err })
	device := strings.TrimSpace(mounttest.Sh(t, "losetup", "--find", "--show", dir+"/nbd"))
	t.Cleanup(func() { mounttest.Sh(t, "losetup", "--detach", device) })
	m.connect("sdb", device)
	m.bothRefuse("sdb", "it cannot be read")
}

func TestAFailingProbeNeverLeadsToAFormat(t *testing.T) {
	for _, c := range []struct{ program, script, reason string }{
		{"blkid", "exit 4", "blkid of"},
		{"wipefs", "exit 1", "wipefs of"},
		{"blkid", "exec sleep 600", "is not responding"},
	} {
		t.Run(c.reason, func(t *testing.T) {
			m := newMachine(t)
			staysUnchanged(t, m.plug("sdb").File)
			replaceProgram(t, c.program, c.script)
			if strings.Contains(c.script, "sleep") {
				m.readLimit = 50 * time.Millisecond
			}
			m.bothRefuse("sdb", c.reason)
		})
	}
}

func TestARefusedNameDoesNotMoveToABlankDevice(t *testing.T) {
	m := newMachine(t)
	used, blank := m.plug("sdb"), m.plug("sdc")
	mounttest.Sh(t, "mkswap", used.Path)
	staysUnchanged(t, blank.File)
	m.refuses("sdb", "signature")
	m.rename("sdb", blank.Path)
	m.refuses("sdb", "may have meant another device")

	m.rename("sdb", used.Path)
	mounttest.Sh(t, "wipefs", "--all", used.Path)
	m.Overwrite = []string{FingerprintIn(m.prepare("sdb")[0].Problem)}
	m.mountsOnly(used, "sdb")
}

func TestADamagedRecordStopsAllChanges(t *testing.T) {
	m := newMachine(t)
	staysUnchanged(t, m.plug("sdb").File)
	testkit.Check(t, os.Mkdir(m.data, 0o700))
	for content, want := range map[string]error{"": block.ErrCorrupt, `{"version":2}`: block.ErrFormat, `{"version":1,"fileSystems":[null]}`: block.ErrCorrupt} {
		testkit.Check(t, os.WriteFile(m.recordPath(), []byte(content), 0o600))
		if _, err := m.Prepare(t.Context(), []string{m.path("sdb")}); !errors.Is(err, want) {
			t.Errorf("%q: got %v, want %v", content, err, want)
		}
	}
}
