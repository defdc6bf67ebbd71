package rawdisk

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The model's kernel discards all of each free extent that overlaps the range, at 100 GiB/s.
func TestAnOlderKernelDiscardsNoExtentOften(t *testing.T) {
	for _, c := range []struct{ used, free int64 }{{1 << 20, 1 << 40}, {300 << 30, 700 << 30}, {1 << 30, 20 << 30}} {
		discards, period := make([]int, 16), c.used+c.free
		for offset, step := int64(0), (stride{slice: minSlice}); offset < 16*period; {
			trimmed := int64(0)
			for i := range int64(16) {
				if i*period+c.used < offset+step.length() && (i+1)*period >= offset {
					trimmed += c.free
					discards[i]++
				}
			}
			offset, step = offset+step.length(), step.next(trimmed, time.Duration(trimmed/107))
		}
		if slices.Min(discards) == 0 || slices.Max(discards) > 3 {
			t.Errorf("%+v: the extents were discarded %v times", c, discards)
		}
	}
}

func TestANewServerAdoptsAllowedDevices(t *testing.T) {
	m := newMachine(t)
	allowFile, listed := m.keeper().AllowFile, []string{m.path("sdb")}
	testkit.Check(t, os.WriteFile(allowFile, []byte(m.path("sd*")), 0o600))
	mark(t, m.mountsOnly(m.plug("sdc"), "sdc"))
	staysUnchanged(t, m.plug("sdb").File) // the disk may have been listed under this name
	staysUnchanged(t, m.plug("sdd").File)
	for range 2 { // mounted, and after a reboot
		testkit.Check(t, errors.Join(os.RemoveAll(m.data), m.AdoptAllowed(t.Context(), allowFile, listed)))
		disks := m.prepare("sdb")
		if len(disks) != 2 || !m.Adopted(disks[0]) || !strings.Contains(disks[1].Problem, "may have been renamed") {
			t.Fatalf("got %+v", disks)
		}
		requireMark(t, disks[0])
		m.reboot()
	}
	testkit.Check(t, errors.Join(os.Remove(m.recordPath()), os.Mkdir(m.data+"/raft", 0o700), m.AdoptAllowed(t.Context(), allowFile, listed)))
	if m.HasRecord() {
		t.Error("a member has adopted a device")
	}
}

func TestTheKeeperReadsNoUnrelatedDevice(t *testing.T) {
	m := newMachine(t)
	disk, k := m.plug("sdb"), m.keeper()
	first := m.mountsOnly(disk, "sdb")
	mark(t, first)
	m.reboot()
	m.plug("sdb") // only its serial number now leads to the disk
	disk.Grow(t, 2*minSize)
	unrelated, log := m.plug("rbd0"), filepath.Join(t.TempDir(), "log")
	replaceProgram(t, "blkid", `echo "$@" >>`+log+`; exec $real "$@"`)
	k.each(t.Context(), k.tend)
	requireMark(t, first)
	if read := string(testkit.Must(os.ReadFile(log))); strings.Contains(read, filepath.Base(unrelated.Path)+"\n") {
		t.Errorf("%s was read:\n%s", unrelated.Path, read)
	}
}

func TestADiskInServiceIsNoSuccessor(t *testing.T) {
	m := newMachine(t)
	first, second, k := m.plug("sdb"), m.plug("sdc"), m.keeper()
	m.plug("sdd")
	k.Listed = append(k.Listed, m.path("sdc"), m.path("sdd"))
	disks := m.prepare("sdb", "sdc")
	check := Request{Operation: Check, Directory: disks[0].Directory(), InService: []string{disks[0].Directory(), disks[1].Directory()}}
	named := func(name string) Request { in := check; in.Device = m.path(name); return in }
	m.ask(named("sdb"), ErrNoKeeper, "")
	m.ask(named("sdc"), block.ErrPrecondition, "another disk")
	m.background(k.Serve)
	m.awaitKeeper()
	m.ask(named("sdc"), block.ErrPrecondition, "another disk")

	check.Old.Device = m.path("sdc") // its name during an earlier boot
	m.ask(check, block.ErrPrecondition, "another disk")
	m.reboot()
	m.rename("sdb", second.Path)
	m.rename("sdc", first.Path)
	m.ask(named("sdb"), block.ErrPrecondition, "another disk")

	added := m.ask(Request{Operation: Add, Device: m.path("sdd"), Directory: check.Directory}, nil, "")
	check.InService = append(check.InService, filepath.Base(added.Path))
	m.ask(named("sdd"), nil, "")
}

func TestTheKeeperFinishesARelease(t *testing.T) {
	m := newMachine(t)
	m.mountsOnly(m.plug("sdb"), "sdb")
	m.edit(func(r *record) { r.FileSystems[0].Released = true })
	m.background(m.keeper().Run)
	testkit.Eventually(t, 20*time.Second, "the disk is unmounted", func() bool { return entries(m.mounts) == nil })
}

func TestAHoldOutlastsAReboot(t *testing.T) {
	m := newMachine(t)
	k, d := m.keeper(), m.mountsOnly(m.plug("sdb"), "sdb")
	mark(t, d)
	if _, err := m.Hold(t.Context(), m.path("sdc"), true); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("an unknown device: %v", err)
	}
	testkit.Must(m.Hold(t.Context(), m.path("sdb"), true))
	m.reboot()
	k.each(t.Context(), k.tend)
	m.bothRefuse("sdb", "held for a repair")
	testkit.Must(m.Hold(t.Context(), d.Path, false))
	k.each(t.Context(), k.tend)
	requireMark(t, d)
}

func TestAFailedFormatExcusesNoLaterData(t *testing.T) {
	m := newMachine(t)
	disk := m.plug("sdb")
	restore := replaceProgram(t, "mkfs.xfs", "exit 1")
	m.refuses("sdb", "mkfs.xfs")
	restore()
	disk.Write(t, 0, []byte("SPDKBLOB"))
	m.refuses("sdb", "unknown format")

	crashed := func(ago time.Duration) {
		m.edit(func(r *record) { r.FileSystems[0].Attempt = formatAttempt{Began: time.Now().Add(-ago)} })
	}
	crashed(resumeWithin)
	m.refuses("sdb", "unknown format")
	crashed(time.Minute)
	m.mountsOnly(disk, "sdb")
}

func TestAFullDataDirectoryPreventsNoMount(t *testing.T) {
	m := newMachine(t)
	testkit.Check(t, errors.Join(os.Mkdir(m.data, 0o700), unix.Mount("tmpfs", m.data, "tmpfs", 0, "size=64k"), os.Mkdir(m.data+"/raft", 0o700)))
	t.Cleanup(func() { unix.Unmount(m.data, unix.MNT_DETACH) })
	mark(t, m.mountsOnly(m.plug("sdb"), "sdb"))
	m.reboot()
	if err := os.WriteFile(m.data+"/filler", make([]byte, 64<<10), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
	m.plug("sdb") // the disk's new name changes the record
	staysUnchanged(t, m.plug("sdc").File)
	requireMark(t, m.prepare("sdb", "sdc")[0])
}
