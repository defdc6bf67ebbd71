package rawdisk

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func mark(t *testing.T, d Disk) { testkit.Check(t, os.WriteFile(d.Path+"/mark", nil, 0o600)) }

func requireMark(t *testing.T, d Disk) {
	t.Helper()
	_, err := os.Stat(d.Path + "/mark")
	testkit.Check(t, err)
}

func TestNothingIsDiscovered(t *testing.T) {
	m := newMachine(t)
	staysUnchanged(t, m.plug("sdb").File)
	if disks := m.prepare(); len(disks) > 0 || m.HasRecord() {
		t.Errorf("without a list: %+v, record %v", disks, m.HasRecord())
	}
	m.refuses("sdx", "there is no device")
}

func TestAFileSystemIsMountedAgainUnderAnotherName(t *testing.T) {
	m := newMachine(t)
	disk, other := m.plug("sdb"), m.plug("sdc")
	staysUnchanged(t, other.File)
	first := m.mountsOnly(disk, "sdb")
	mark(t, first)
	requireMark(t, m.mountsOnly(disk, "sdb"))

	// The content moves to another kernel device, and the name to a blank one.
	m.reboot()
	m.unplug(disk)
	moved := strings.TrimSpace(mounttest.Sh(t, "losetup", "--find", "--show", disk.File))
	t.Cleanup(func() { mounttest.Sh(t, "losetup", "--detach", moved) })
	m.connect("sdc", moved)
	m.rename("sdb", other.Path)
	if now := m.mountsOnly(mounttest.Disk{Path: moved}, "sdb"); now.Path != first.Path {
		t.Errorf("mounted at %s, before at %s", now.Path, first.Path)
	}
	requireMark(t, first)

	m.reboot()
	m.connect("sdd", disk.Path)
	m.refuses("sdb", "so none is mounted")
}

func TestTheOwnerOfTheDataDirectoryGetsTheFileSystem(t *testing.T) {
	m := newMachine(t)
	testkit.Check(t, errors.Join(os.Mkdir(m.data, 0o700), os.Chown(m.data, 123, 456)))
	for _, path := range []string{m.mountsOnly(m.plug("sdb"), "sdb").Path, m.recordPath()} {
		var st unix.Stat_t
		if err := unix.Stat(path, &st); err != nil || st.Uid != 123 || st.Gid != 456 {
			t.Errorf("%s belongs to %d:%d (%v)", path, st.Uid, st.Gid, err)
		}
	}
}

func TestAnInterruptedRunResumes(t *testing.T) {
	for _, c := range []struct {
		name, program, script string
		renamed, complete     bool
	}{
		{"before mkfs", "mkfs.xfs", "exit 1", false, false},
		{"before the superblock", "mkfs.xfs", `for d; do :; done; echo log | dd of=$d seek=9 conv=fsync; exit 1`, false, false},
		// Only the superblock reached the device.
		{"during mkfs", "mkfs.xfs", `$real "$@"; for d; do :; done; dd if=/dev/zero of=$d bs=512 seek=1 count=255 conv=fsync; exit 1`, true, false},
		{"before the label", "xfs_db", "exit 0", true, false},
		{"after the label", "xfs_db", `$real "$@"; exit 1`, true, true},
		{"before the mount", "mount", "exit 1", true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := newMachine(t)
			disk, other := m.plug("sdb"), m.plug("sdc")
			staysUnchanged(t, other.File)
			restore := replaceProgram(t, c.program, c.script)
			if m.refuses("sdb", "sdb"); len(entries(m.mounts)) > 0 {
				t.Errorf("mount points are left: %v", entries(m.mounts))
			}
			restore()
			if c.complete {
				replaceProgram(t, "mkfs.xfs", "echo it is formatted again >&2; exit 1")
			}
			if m.rename("sdb", other.Path); !c.renamed { // nothing on the device identifies it yet
				m.refuses("sdb", "may have meant another device")
				m.rename("sdb", disk.Path)
			}
			mark(t, m.mountsOnly(disk, "sdb"))
		})
	}
}

func TestALostRecordLosesNoData(t *testing.T) {
	m := newMachine(t)
	disk, other := m.plug("sdb"), m.plug("sdc")
	staysUnchanged(t, other.File)
	mark(t, m.mountsOnly(disk, "sdb"))
	m.reboot()
	testkit.Check(t, os.RemoveAll(m.data))
	m.rename("sdb", other.Path)
	m.refuses("sdb", "has a Gabion file system that is not listed")
	m.rename("sdb", disk.Path)
	requireMark(t, m.mountsOnly(disk, "sdb"))
}

func TestOnlyAnOperatorReplacesAMissingDevice(t *testing.T) {
	m := newMachine(t)
	disk := m.plug("sdb")
	old := m.mountsOnly(disk, "sdb")
	m.reboot()
	m.unplug(disk)
	next := m.plug("sdb")
	m.refuses("sdb", "No other device is formatted in its place")

	if err := m.Forget(t.Context(), m.path("sdb"), []string{"/disks/" + old.Directory()}); !errors.Is(err, block.ErrInUse) {
		t.Fatalf("forgetting a disk of the server: %v", err)
	}
	testkit.Check(t, m.Forget(t.Context(), m.path("sdb"), nil))
	if now := m.mountsOnly(next, "sdb"); now.UUID == old.UUID || len(entries(m.mounts)) != 1 {
		t.Errorf("got %+v after %+v, and the mount points %v", now, old, entries(m.mounts))
	}
}

func TestAddIsIdempotentAndFoundWithoutPrivileges(t *testing.T) {
	m := newMachine(t)
	m.mounts = t.TempDir()
	t.Cleanup(m.reboot)
	disk, blank := m.plug("sdb"), m.plug("sdc")
	testkit.Check(t, os.Mkdir(m.data, 0o700))
	point := testkit.Must(m.add(m.path("sdb")))
	if again := testkit.Must(m.add(disk.Path)); again != point || filepath.Dir(point) != m.mounts {
		t.Errorf("mounted at %s, then at %s", point, again)
	}
	if found, err := Recorded(m.data).prepared(disk.Path); found != point {
		t.Errorf("found %q (%v), want %s", found, err, point)
	}
	if _, err := Recorded(m.data).prepared(blank.Path); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a device that is not prepared: %v", err)
	}
}

func FuzzParseRecord(f *testing.F) {
	f.Add([]byte(`{"version":1,"fileSystems":[{"uuid":"` + block.NewUUID().String() + `","names":["/dev/sdb"],"state":"ready"}]}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, err := parseRecord(b); err == nil {
			_, err = parseRecord(testkit.Must(json.Marshal(r)))
			testkit.Check(t, err)
		}
	})
}

func FuzzParseSuperblock(f *testing.F) {
	f.Add("LABEL=gabion\nUUID=" + block.NewUUID().String() + "\nTYPE=xfs\n")
	f.Add("LABEL=gabion\nUUID=" + block.NewUUID().String() + "\nTYPE=ext4\n")
	f.Fuzz(func(t *testing.T, output string) {
		if s := parseSuperblock(output); s != (superblock{}) && (s.uuid.IsZero() || !strings.Contains(output, "TYPE=xfs")) {
			t.Errorf("got %+v", s)
		}
	})
}
