package rawdisk

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// keeper returns one for the listed device sdb.
func (m *machine) keeper() *Keeper {
	k := NewKeeper(KeeperConfig{
		Host: m.Host, Listed: []string{m.path("sdb")}, AllowFile: filepath.Join(m.t.TempDir(), "allowed"),
		TrimInterval: DefaultTrimInterval, Log: slog.New(slog.NewTextHandler(m.t.Output(), nil)),
	})
	k.tick = 20 * time.Millisecond
	return k
}

func (m *machine) background(task func(context.Context)) {
	var running sync.WaitGroup
	running.Go(func() { task(m.t.Context()) })
	m.t.Cleanup(running.Wait)
}

func (m *machine) awaitKeeper() {
	testkit.Succeeds(m.t, time.Minute, func() error { _, err := m.Ask(m.t.Context(), Request{Operation: Status}); return err })
}

// ask sends a request over the socket, and requires an error that matches want, which may be nil.
func (m *machine) ask(in Request, want error, reason string) Reply {
	m.t.Helper()
	out, err := m.Ask(m.t.Context(), in)
	if !errors.Is(err, want) || err != nil && !strings.Contains(err.Error(), reason) {
		m.t.Fatalf("%+v: got %v, want %v with %q", in, err, want, reason)
	}
	return out
}

func (m *machine) edit(change func(*record)) {
	testkit.Check(m.t, m.locked(m.t.Context(), func(r *record) error { change(r); return m.save(r) }))
}

func allocatedMiB(t *testing.T, d mounttest.Disk) int64 {
	var st unix.Stat_t
	testkit.Check(t, unix.Stat(d.File, &st))
	return st.Blocks >> 11
}

func TestTheKeeperTrims(t *testing.T) {
	m := newMachine(t)
	disk, k := m.plug("sdb"), m.keeper()
	disk.Grow(t, 4*minSlice)
	for _, at := range []int64{20 << 20, 4*minSlice - 20<<20} { // in the first and the last slice, between the samples
		disk.Write(t, at, bytes.Repeat([]byte{1}, 8<<20))
	}
	point := m.mountsOnly(disk, "sdb").Path
	frees := func(when string, least, most int64) {
		t.Helper()
		before := allocatedMiB(t, disk)
		k.each(t.Context(), k.trimIfDue)
		testkit.Eventually(t, time.Minute, "a trim frees space "+when, func() bool { return before-allocatedMiB(t, disk) >= least })
		if freed := before - allocatedMiB(t, disk); freed > most {
			t.Fatalf("%s, a trim frees %d MiB; want at most %d", when, freed, most)
		}
	}
	frees("after the format", 15, 17)
	mounttest.Sh(t, "xfs_io", "-f", "-c", "pwrite 0 8m", "-c", "fsync", "-c", "truncate 0", "-c", "syncfs", point+"/file")
	frees("within the interval", -1, 0)
	m.edit(func(r *record) { r.FileSystems[0].TrimmedAt, r.FileSystems[0].TrimOffset = time.Time{}, 2*minSlice })
	frees("resumed behind the file", -1, 0)
	m.edit(func(r *record) { r.FileSystems[0].TrimmedAt = time.Now().Add(-DefaultTrimInterval) })
	frees("after the interval", 7, 9)
}

func TestATrimRestsForDiscardsThatCompleteLate(t *testing.T) {
	d := device{sys: t.TempDir()}
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		time.AfterFunc(490*time.Millisecond, func() { os.WriteFile(d.sys+"/stat", []byte("0 0 0 0 0 0 0 0 0 0 0 1 0 0 0 0 0"), 0o600) })
		if took := NewKeeper(KeeperConfig{}).rest(t.Context(), d, began); took != 500*time.Millisecond || time.Since(began) != 20*took {
			t.Errorf("busy for %v of %v", took, time.Since(began))
		}
	})
}

func TestSlicesFollowTheDevice(t *testing.T) {
	for _, c := range []struct {
		slice, trimmed int64
		took           time.Duration
		want           int64
	}{
		{minSlice, 0, time.Millisecond, 2 * minSlice},
		{maxSlice, 0, time.Millisecond, maxSlice},
		{maxSlice, 1 << 30, 3 * sliceTime, maxSlice / 4},
		{maxSlice, 1 << 30, time.Minute, minSlice},
		{minSlice, 1 << 40, time.Minute, 1 << 40},
	} {
		if got := (stride{slice: c.slice}).next(c.trimmed, c.took).length(); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

func TestTheKeeperGrowsAndRemounts(t *testing.T) {
	m := newMachine(t)
	disk, k := m.plug("sdb"), m.keeper()
	first := m.mountsOnly(disk, "sdb")
	mark(t, first)
	m.background(k.Run)
	works := func() error { _, err := os.Stat(first.Path + "/mark"); return err }
	shows := func(problem string) {
		t.Helper()
		testkit.Eventually(t, time.Minute, problem, func() bool { return strings.Contains(testkit.Must(m.Disks(nil))[0].Problem, problem) })
	}

	disk.Grow(t, 3*minSize)
	testkit.Eventually(t, time.Minute, "the file system has grown", func() bool {
		var st unix.Statfs_t
		return unix.Statfs(first.Path, &st) == nil && int64(st.Blocks)*st.Bsize > 2*minSize
	})

	held := testkit.Must(os.Open(first.Path + "/mark"))
	defer held.Close()
	mounttest.Sh(t, "xfs_io", "-x", "-c", "shutdown -f", first.Path)
	shows("is still open")
	held.Close()
	testkit.Succeeds(t, time.Minute, works)

	m.unplug(disk)
	mounttest.Sh(t, "xfs_io", "-x", "-c", "shutdown -f", first.Path)
	shows("no readable device")
	if seen := testkit.Must(m.Disks(nil))[0].Seen; seen != (Hardware{Device: m.path("sdb"), Serial: "disk"}) {
		t.Errorf("the missing disk was %+v", seen)
	}
	m.connect("sdc", disk.Path)
	testkit.Succeeds(t, time.Minute, works)
}

func TestRemountsBackOff(t *testing.T) {
	var r remount
	now, attempts := time.Now(), 0
	for range 3600 {
		if now = now.Add(time.Second); r.due(now, "sdb") {
			r.tried(now, keeperTick)
			attempts++
		}
	}
	if r.tried(now.Add(soundAfter), keeperTick); attempts != 14 || r.delay != keeperTick {
		t.Errorf("%d attempts in an hour, and a delay of %v after a quiet one", attempts, r.delay)
	}
}

func TestTheKeeperWarns(t *testing.T) {
	m := newMachine(t)
	k := m.keeper()
	m.mountsOnly(m.plug("sdb"), "sdb")
	k.Unit, k.systemd = "gabion-server.service", t.TempDir()
	replaceProgram(t, "fstrim", "exit 1")
	k.each(t.Context(), k.trimIfDue)
	w := testkit.Must(k.status()).Warnings
	if len(w) != 2 || !strings.Contains(w[0].Problem, "cannot trim") || !strings.Contains(w[1].Remedy, "systemctl enable "+k.Unit) {
		t.Errorf("got %v", w)
	}
	wants := filepath.Join(k.systemd, "multi-user.target.wants")
	testkit.Check(t, errors.Join(os.Mkdir(wants, 0o700), os.Symlink("unit", filepath.Join(wants, k.Unit))))
	if w := testkit.Must(k.status()).Warnings; len(w) != 1 {
		t.Errorf("with an enabled unit: %v", w)
	}
}

func TestTheKeeperFormatsOnlyWhatItsConfigurationAllows(t *testing.T) {
	m := newMachine(t)
	k := m.keeper()
	old := m.mountsOnly(m.plug("sdb"), "sdb")
	staysUnchanged(t, m.plug("sdc").File)
	m.plug("nvme1n1")
	m.edit(func(r *record) { r.FileSystems[0].Names = append(r.FileSystems[0].Names, m.path("sdc")) })
	m.background(k.Serve)
	m.awaitKeeper()
	m.ask(Request{Operation: Add, Device: m.path("nvme1n1")}, block.ErrPrecondition, k.AllowFile)
	testkit.Check(t, os.WriteFile(k.AllowFile, []byte("# comment\n"+m.path("nvme*")+"\n"), 0o600))
	m.ask(Request{Operation: Add, Device: m.path("nvme1n1")}, nil, "")
	m.ask(Request{Operation: Add, Device: m.path("sdc")}, block.ErrPrecondition, "may not format")
	m.ask(Request{Operation: Check, Directory: old.Directory(), Old: Hardware{Device: m.path("sdx")}}, block.ErrPrecondition, "may not format")
	m.ask(Request{Operation: "erase"}, block.ErrUnsupported, "erase")
	if mode := testkit.Must(os.Stat(filepath.Join(m.data, socketFile))).Mode().Perm(); mode != 0o600 {
		t.Errorf("the socket has the mode %o", mode)
	}
	testkit.Check(t, os.Remove(filepath.Join(m.data, socketFile)))
	m.awaitKeeper()
}

func TestTheSuccessorOfADisk(t *testing.T) {
	m := newMachine(t)
	disk, other, k := m.plug("sdb"), m.plug("sdc"), m.keeper()
	both := m.prepare("sdb", "sdc")
	old := both[0]
	m.background(k.Serve)
	m.awaitKeeper()
	check := Request{Operation: Check, Directory: old.Directory(), Old: old.Seen, InService: []string{both[1].Directory()}}
	m.ask(check, ErrVacant, "still the old disk")
	m.ask(Request{Operation: Release, Directory: old.Directory()}, nil, "")
	m.ask(check, ErrVacant, "still the old disk")
	m.unplug(disk)
	m.rename("sdb", "nothing")
	m.ask(check, ErrVacant, "no device")
	m.rename("sdb", other.Path)
	m.ask(check, block.ErrPrecondition, "another disk of this server")

	next := m.plug("sdb")
	m.reboot()
	m.mountsOnly(other, "sdb", "sdc")
	if m.ask(check, nil, ""); allocatedMiB(t, next) > 0 {
		t.Fatal("a start or a check has formatted the new device")
	}
	for range 2 {
		m.ask(Request{Operation: Add, Device: m.ask(check, nil, "").Path}, nil, "")
	}
	m.reboot()
	if disks := m.prepare("sdb", "sdc"); len(disks) != 2 || Problems(disks) != nil {
		t.Errorf("after a reboot: %+v", disks)
	}
}

func TestLinksOfTheServerAreNotFollowed(t *testing.T) {
	m := newMachine(t)
	m.NoFollow = true
	point, outside := m.mountsOnly(m.plug("sdb"), "sdb").Path, t.TempDir()
	m.reboot()
	for _, path := range []string{point, m.mounts, m.recordPath(), m.data} {
		testkit.Check(t, errors.Join(os.Rename(path, path+".real"), os.Symlink(outside, path)))
		disks, err := m.Prepare(t.Context(), []string{m.path("sdb")})
		if err == nil && Problems(disks) == nil || entries(outside) != nil || unix.Unmount(outside, 0) == nil {
			t.Errorf("a link at %s was followed: %+v, %v", path, disks, entries(outside))
		}
		testkit.Check(t, errors.Join(os.Remove(path), os.Rename(path+".real", path)))
	}
}

func TestNoProgramJoinsTheQueueOfAHungDevice(t *testing.T) {
	r := runner{limit: 50 * time.Millisecond, sys: t.TempDir()}
	testkit.Check(t, os.WriteFile(r.sys+"/stat", []byte("5 0 0 0 7 0 0 0 3 0 0 0 0 0 0 0 0\n"), 0o600))
	if _, err := r.run(t.Context(), "touch", r.sys+"/started"); !errors.Is(err, errHung) || slices.Contains(entries(r.sys), "started") {
		t.Errorf("got %v and %v", err, entries(r.sys))
	}
}

func FuzzParseTrimmed(f *testing.F) {
	f.Add("/disk: 1 MiB (1048576 bytes) trimmed\n")
	f.Fuzz(func(t *testing.T, s string) {
		if next := (stride{slice: minSlice}).next(parseTrimmed(s), time.Second); next.length() < minSlice || next.slice > maxSlice {
			t.Errorf("the next slice is %+v", next)
		}
	})
}
