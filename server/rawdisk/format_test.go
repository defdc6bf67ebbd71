package rawdisk

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestAFingerprintPermitsOnlyItsOwnData(t *testing.T) {
	m := newMachine(t)
	disk := m.plug("sdb")
	disk.Write(t, 0, []byte("SPDKBLOB"))
	m.Overwrite = []string{FingerprintIn(m.prepare("sdb")[0].Problem)}
	testkit.Check(t, CheckFingerprints(m.Overwrite...))
	disk.Write(t, 4096, []byte("another pool"))
	m.refuses("sdb", "unknown format")

	mounttest.Sh(t, "mkswap", disk.Path)
	m.Overwrite = []string{testkit.Must(m.sample(t.Context(), testkit.Must(m.lookUp(disk.Path))))}
	m.refuses("sdb", "signature (swap)")

	mounttest.Sh(t, "wipefs", "--all", disk.Path)
	m.Overwrite = []string{FingerprintIn(m.prepare("sdb")[0].Problem)}
	m.mountsOnly(disk, "sdb")
}

func TestANewServerNeedNotForgetAnErasedDevice(t *testing.T) {
	m := newMachine(t)
	disk := m.plug("sdb")
	m.mountsOnly(disk, "sdb")
	m.reboot()
	mounttest.Sh(t, "blkdiscard", "--force", disk.Path)
	testkit.Check(t, os.Mkdir(m.data+"/raft", 0o700))
	m.refuses("sdb", "No other device is formatted")
	testkit.Check(t, os.Remove(m.data+"/raft"))
	m.mountsOnly(disk, "sdb")
}

func TestTheFirstStartRefusesWhatARebootWould(t *testing.T) {
	m := newMachine(t)
	disk := m.plug("sdb")
	m.unplug(disk)
	m.refuses("sdb", "could not be found after a reboot")

	secondPath := strings.TrimSpace(mounttest.Sh(t, "losetup", "--find", "--show", disk.File))
	t.Cleanup(func() { mounttest.Sh(t, "losetup", "--detach", secondPath) })
	m.connect("sdb", disk.Path)
	m.connect("sdc", secondPath)
	m.refuses("sdb", "set up multipath")
	m.unplug(mounttest.Disk{Path: secondPath})
	m.mountsOnly(disk, "sdb")
}

func TestFeaturesDoNotDependOnTheDefaultsOfMkfs(t *testing.T) {
	m := newMachine(t)
	replaceProgram(t, "mkfs.xfs", `case "$*" in ""|*rmapbt=*) ;; *) set -- -m rmapbt=1 "$@"; esac; exec $real "$@"`)
	m.mountsOnly(m.plug("sdb"), "sdb")
	info := mounttest.Sh(t, "xfs_db", "-r", "-c", "version", m.path("sdb"))
	if strings.Contains(info, "RMAPBT") || !strings.Contains(info, "REFLINK") || !strings.Contains(info, "BIGTIME") {
		t.Error(info)
	}
}

func TestSerialNumbers(t *testing.T) {
	for file, content := range map[string]string{"device/serial": "S1 A   \n", "serial": "S1 A", "device/vpd_pg80": "\x00\x80\x00\x24  S1 A\x00"} {
		d := device{sys: t.TempDir()}
		testkit.Check(t, errors.Join(os.Mkdir(d.sys+"/device", 0o700), os.WriteFile(d.sys+"/wwid", []byte("eui.1"), 0o600),
			os.WriteFile(filepath.Join(d.sys, file), []byte(content), 0o600)))
		if got := d.serial(); got != "S1_A" {
			t.Errorf("%s: got %q", file, got)
		}
	}
}
