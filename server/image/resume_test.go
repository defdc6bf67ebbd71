package image

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/internal/shm"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// The blocks that newKillLab prepares. All lie in one region.
const (
	rottenAt = 0         // was damaged after its checksum had become durable
	recentAt = grain     // has its checksum only in memory
	flyingAt = 2 * grain // is where interruptWrite writes
)

func newKillLab(t *testing.T) *sumsLab {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, rottenAt, fill(1, 3*grain))))
	age(t, l.Image)
	tamper(t, l.Image, rottenAt, fill(9, grain))
	testkit.Check(t, do(l.Image, put(2, recentAt, fill(2, grain))))
	return l
}

// kill ends the process, lets something happen, and opens the image again.
func (l *sumsLab) kill(meanwhile func()) {
	l.t.Helper()
	l.mem = l.mem.Backup()
	l.rules.Clear()
	meanwhile()
	l.Image = getImage(l.t, l.open(), volA)
	testkit.Check(l.t, l.SetChecksums(true))
}

// interruptWrite kills the process in a write that has changed half of its block.
func (l *sumsLab) interruptWrite() {
	var killed *vfstest.Mem
	l.mem = l.mem.Backup()
	i := getImage(l.t, openDisk(l.t, vfstest.Inject(l.mem, func(op vfstest.Op) error {
		if op.Kind == "write" && op.Name == datafile.FileName {
			killed = l.mem.Backup()
		}
		return nil
	})), volA)
	testkit.Check(l.t, errors.Join(i.SetChecksums(true), do(i, put(3, flyingAt, fill(3, grain)))))
	l.mem = killed
	l.kill(func() { l.overwrite(flyingAt, fill(3, grain/2)) })
}

// overwrite changes head.img while no process has it open.
func (l *sumsLab) overwrite(off int64, p []byte) {
	f := testkit.Must(l.dir().Open(datafile.FileName, 0))
	testkit.Must(f.WriteAt(p, off))
	testkit.Check(l.t, f.Close())
}

func TestAKillDoubtsOnlyTheBlocksInFlight(t *testing.T) {
	l := newKillLab(t)
	for e := range int64(block.ExtentsPerGroup - 1) { // the cache evicts pages that no record knows yet
		testkit.Check(t, do(l.Image, put(2, (e+1)*extent, fill(4, grain))))
	}
	testkit.Check(t, do(l.Image, put(2, recentAt, fill(5, grain))))
	l.interruptWrite()
	for _, meanwhile := range []func(){
		func() {},
		func() { // a process that only looks at the image, as its collector does
			d := openDisk(t, l.mem)
			getImage(t, d, volA)
			testkit.Check(t, d.place(volA).WhileClosed(false, func() error { return nil }))
			l.mem.Kill()
		},
		func() { openDisk(t, l.mem); l.mem.Kill() },             // a process that does not open the image
		func() { testkit.Check(t, openDisk(t, l.mem).Close()) }, // and one that also ends cleanly
	} {
		l.kill(meanwhile)
		hasCondition(t, l.Image, rottenAt, block.Corrupt)
		hasCondition(t, l.Image, recentAt, block.Good)
		hasCondition(t, l.Image, flyingAt, block.Suspect)
		hasCondition(t, l.Image, flyingAt+grain, block.Good)
		for e := range int64(block.ExtentsPerGroup - 1) {
			hasCondition(t, l.Image, (e+1)*extent, block.Good)
		}
	}
	l.crash(0) // the stale bits must have stayed
	if c := inspected(t, l.Image, recentAt).Condition; c.Bad() {
		t.Fatalf("a power cut after the kills gave condition %d", c)
	}
}

func TestACloseWithoutASyncTrustsNoLostPage(t *testing.T) {
	l := newKillLab(t)
	testkit.Check(t, l.disk.place(volA).WhileClosed(false, func() error { return nil }))
	i := getImage(t, l.disk, volA)
	testkit.Check(t, i.SetChecksums(true))
	hasCondition(t, i, recentAt, block.Suspect)
}

// The cache may be writing a page back while its image closes. The trace ends before that write does.
func TestACloseDuringAWriteBackTrustsNoLostPage(t *testing.T) {
	for _, result := range []error{nil, block.ErrNoSpace} {
		synctest.Test(t, func(t *testing.T) {
			l, thaw := newSumsLab(t, extent), make(chan struct{})
			testkit.Check(t, l.disk.Close())
			d := openDisk(t, vfstest.Inject(l.mem, func(op vfstest.Op) error {
				if op.Kind != "write" || op.Name != sums.FileName {
					return nil
				}
				<-thaw
				return result
			}))
			i := getImage(t, d, volA)
			testkit.Check(t, errors.Join(i.SetChecksums(true), do(i, put(1, 0, fill(1, grain)))))
			go func() { _ = i.source().Sums.FlushAll() }()
			synctest.Wait()
			closed := make(chan error)
			go func() { closed <- d.place(volA).WhileClosed(false, func() error { return nil }) }()
			synctest.Wait()
			close(thaw)
			testkit.Check(t, <-closed)
			i = getImage(t, d, volA)
			testkit.Check(t, i.SetChecksums(true))
			hasCondition(t, i, 0, block.Suspect)
		})
	}
}

// noMemory is a machine whose shared memory is missing.
type noMemory struct{ vfs.FS }

func (noMemory) SharedMemory(_, _ string) (shm.Memory, error) { return nil, block.ErrUnsupported }

// Whatever may have changed the data behind the shadow's back brings the doubt of a power cut.
func TestTheShadowIsIgnoredAfterAGap(t *testing.T) {
	for name, gap := range map[string]func(*sumsLab){
		"another boot":  func(l *sumsLab) { l.config.Boot = block.NewUUID() },
		"another mount": func(l *sumsLab) { l.mem.Remount() },
		"a failed disk": func(l *sumsLab) { l.config.Ended = true },
		"an earlier release": func(l *sumsLab) {
			testkit.Check(l.t, testkit.Must(l.mem.OpenDir("/disk")).Unlink(".probe")) // as each of them does in its open
		},
		"a process without shared memory": func(l *sumsLab) {
			openDisk(l.t, noMemory{l.mem})
			l.mem.Kill()
		},
		"a process with other shared memory": func(l *sumsLab) {
			other := vfstest.NewMem()
			openDisk(l.t, withMemory{l.mem, other.SharedMemory})
			l.mem.Kill()
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newKillLab(t)
			l.kill(func() {
				gap(l)
				l.overwrite(recentAt, fill(7, grain))
			})
			hasCondition(t, l.Image, recentAt, block.Suspect)
		})
	}
}

// reusingKernel is a machine on which a later mount can have the same identity.
type reusingKernel struct{ *vfstest.Mem }

type reusedMount struct{ vfs.Dir }

func (k reusingKernel) OpenDir(path string) (vfs.Dir, error) {
	dir, err := k.Mem.OpenDir(path)
	if path == "/disk" {
		dir = reusedMount{dir}
	}
	return dir, err
}

func (d reusedMount) Identity() (vfs.Identity, error) {
	id, err := d.Dir.Identity()
	id.Mount, id.Reusable = "mount/31", true
	return id, err
}

func TestAReusedMountIDGetsNoShadow(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, l.disk.Close())
	i := getImage(t, openDisk(t, reusingKernel{l.mem}), volA)
	testkit.Check(t, errors.Join(i.SetChecksums(true), do(i, put(1, 0, fill(1, grain)))))
	l.mem = l.mem.Backup()
	l.overwrite(0, fill(0, grain)) // the disk alone has lost power, and with it the write
	i = getImage(t, openDisk(t, reusingKernel{l.mem}), volA)
	testkit.Check(t, i.SetChecksums(true))
	if c := inspected(t, i, 0).Condition; c.Bad() {
		t.Fatalf("a lost write that was not flushed gave condition %d", c)
	}
}

func TestADiscardedShadowIsLogged(t *testing.T) {
	for _, remounted := range []bool{false, true} {
		l, log := newKillLab(t), new(strings.Builder)
		l.config.Log = slog.New(slog.NewTextHandler(log, nil))
		l.kill(func() {
			if remounted {
				l.mem.Remount()
			}
		})
		if strings.Contains(log.String(), "checksums in shared memory are discarded") != remounted {
			t.Errorf("remounted %t: %q", remounted, log)
		}
	}
}

type withMemory struct {
	vfs.FS
	open func(name, anchor string) (shm.Memory, error)
}

func (w withMemory) SharedMemory(name, anchor string) (shm.Memory, error) {
	return w.open(name, anchor)
}

// limited is shared memory that cannot grow while full is set.
type limited struct {
	shm.Memory
	full *bool
}

func (m limited) Grow() ([]byte, error) {
	if *m.full {
		return nil, block.ErrNoSpace
	}
	return m.Memory.Grow()
}

func TestFullSharedMemoryOnlyWidensTheDoubt(t *testing.T) {
	l, full := newSumsLab(t, extent), false
	testkit.Check(t, l.disk.Close())
	i := getImage(t, openDisk(t, withMemory{l.mem, func(name, anchor string) (shm.Memory, error) {
		m, err := l.mem.SharedMemory(name, anchor)
		return limited{m, &full}, err
	}}), volA)
	testkit.Check(t, i.SetChecksums(true))
	full = true
	for e := range int64(block.ExtentsPerGroup) {
		testkit.Check(t, do(i, put(1, e*extent, fill(1, grain))))
		hasCondition(t, i, e*extent, block.Good)
	}
	d := i.disk
	l.kill(func() {})
	testkit.Check(t, d.place(volA).WhileClosed(false, func() error { return nil }))
	i = getImage(t, d, volA)
	testkit.Check(t, i.SetChecksums(true))
	for e := range int64(block.ExtentsPerGroup) {
		hasCondition(t, l.Image, e*extent, block.Suspect)
		hasCondition(t, i, e*extent, block.Suspect)
	}
}

// A page that a full disk has cost, before the kill or after it, must stay in doubt.
func TestAKillOnAFullDiskTrustsNoLostPage(t *testing.T) {
	for _, fullBefore := range []bool{true, false} {
		l := newKillLab(t)
		refuse := func() { testkit.Check(t, l.rules.Add("write head.sum * enospc")) }
		if fullBefore {
			refuse()
			for e := range int64(block.ExtentsPerGroup - 1) {
				testkit.Check(t, do(l.Image, put(2, (e+1)*extent, fill(4, grain))))
			}
		} else {
			l.kill(refuse)
		}
		l.kill(func() {})
		hasCondition(t, l.Image, recentAt, block.Suspect)
	}
}

// Whatever the shadow contains, the disk and the image open.
func FuzzShadow(f *testing.F) {
	for slot := range uint16(4) {
		f.Add(slot*4160, []byte{3, 1, 0, 0, 0, 0, 0, 0, 0xff})
		f.Add(slot*4160+64, fill(0x7f, 24))
	}
	f.Fuzz(func(t *testing.T, at uint16, p []byte) {
		l := newKillLab(t)
		name := l.disk.device.Name
		l.kill(func() {
			for _, chunk := range testkit.Must(l.mem.SharedMemory(name, "")).Chunks() {
				copy(chunk[int(at)%len(chunk):], p)
			}
		})
		inspected(t, l.Image, recentAt)
	})
}
