package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// commitLab is a direct disk whose posted writes stay in flight until the test completes them.
type commitLab struct {
	t     *testing.T
	mem   *vfstest.Mem
	queue *vfstest.Queue
	rules vfstest.Rules
	fault fault.Set
	disk  *Disk

	blockingSyncs, durableWrites int // of head.img
}

func newCommitLab(t *testing.T) *commitLab {
	return newWrappedCommitLab(t, func(fs vfs.FS) vfs.FS { return fs })
}

// newWrappedCommitLab opens the disk on the file system that wrap returns.
func newWrappedCommitLab(t *testing.T, wrap func(vfs.FS) vfs.FS) *commitLab {
	l := &commitLab{t: t, mem: labFS(t), queue: vfstest.NewQueue(1)}
	l.disk = openDisk(t, wrap(l.queue.Inject(l.mem, func(op vfstest.Op) error {
		if op.Kind == "datasync" && op.Name == "head.img" && op.Posted {
			l.durableWrites++
		} else if op.Kind == "datasync" && op.Name == "head.img" {
			l.blockingSyncs++
		}
		return l.rules.Hook(op)
	})), func(c *Config) { c.Mode, c.Fault = Direct, &l.fault })
	return l
}

// image returns a synced image with "aaaa".
func (l *commitLab) image(id block.VolumeID) *Image {
	i := summedImage(l.t, l.disk, id, extent)
	testkit.Check(l.t, do(i, put(1, 0, blocksOf("aaaa"))))
	testkit.Check(l.t, i.Sync())
	l.blockingSyncs = 0
	return i
}

func (l *commitLab) commit(i *Image, letters string) awaited { return l.commitAt(i, 0, letters) }

func (l *commitLab) commitAt(i *Image, off int64, letters string) awaited {
	w, done := put(2, off, aligned(blocksOf(letters))), make(awaited, 1)
	if testkit.Check(l.t, i.Reserve(w)); !i.postCommit(w, done) {
		l.t.Fatal("the write was not posted")
	}
	i.Submit(false)
	return done
}

func (l *commitLab) complete() { l.queue.Complete(l.queue.InFlight()...) }

// survives checks volA after a power cut that drops everything unsynced.
func (l *commitLab) survives(letters string) {
	l.t.Helper()
	hasBlocks(l.t, getImage(l.t, openDisk(l.t, l.mem.Crash(0)), volA), letters)
}

// commitNeedsASync checks that a commit to volA still needs a sync, and is durable after it.
func (l *commitLab) commitNeedsASync(i *Image) {
	l.t.Helper()
	done := l.commit(i, "bb")
	l.complete()
	if testkit.Check(l.t, <-done); i.TrySync() {
		l.t.Error("the image needs no sync")
	}
	testkit.Check(l.t, i.Sync())
	l.survives("bbaa")
}

func TestCommitCarriesItsSync(t *testing.T) {
	l := newCommitLab(t)
	i := l.image(volA)
	syncs := l.disk.device.Syncs.Load()
	done := l.commitAt(i, grain, "bb")
	l.complete()
	if testkit.Check(t, <-done); !i.TrySync() {
		t.Error("the image still needs a sync")
	}
	l.survives("abba")
	testkit.Check(t, i.Sync())
	if counted := l.disk.device.Syncs.Load() - syncs; l.durableWrites != 1 || l.blockingSyncs != 0 || counted != 1 {
		t.Errorf("%d durable writes and %d syncs, counted as %d", l.durableWrites, l.blockingSyncs, counted)
	}
}

// O_DSYNC covers only its own write.
func TestCommitLeavesOtherWritesToASync(t *testing.T) {
	for name, before := range map[string]bool{"earlier write": true, "concurrent write": false} {
		t.Run(name, func(t *testing.T) {
			l := newCommitLab(t)
			i := l.image(volA)
			other := func() { testkit.Check(t, do(i, put(2, 3*grain, blocksOf("c")))) }
			if before {
				other()
			}
			done := l.commit(i, "bb")
			if !before {
				other()
			}
			l.complete()
			if testkit.Check(t, <-done); i.TrySync() || before && l.durableWrites > 0 {
				t.Errorf("TrySync is %t after %d durable writes", i.TrySync(), l.durableWrites)
			}
			testkit.Check(t, i.handle.DirtyBits.ClearDirtyBits(2, true))
			if !i.Unflushed(allGroups(i)) {
				t.Error("the dirty bits of an unsynced write were cleared")
			}
			testkit.Check(t, i.Sync())
			l.survives("bbac")
		})
	}
}

func TestCommitThatIsRepeatedNeedsASync(t *testing.T) {
	for _, rule := range []string{"write head.img #1 again short=4096", "write head.img #1 enospc", "datasync head.img #1 enospc"} {
		t.Run(rule, func(t *testing.T) {
			l := newCommitLab(t)
			i := l.image(volA)
			testkit.Check(t, l.rules.Add(rule))
			l.commitNeedsASync(i)
		})
	}
}

// narrowFS opens files without durable writes.
type (
	narrowFS   struct{ vfs.FS }
	narrowDir  struct{ vfs.Dir }
	narrowFile struct{ vfs.File }
)

func (narrowFile) PostDurable([]byte, int64, block.Completion) bool { return false }

func (f narrowFS) OpenDir(path string) (vfs.Dir, error) {
	d, err := f.FS.OpenDir(path)
	return narrowDir{d}, err
}

func (d narrowDir) OpenDir(name string) (vfs.Dir, error) {
	sub, err := d.Dir.OpenDir(name)
	return narrowDir{sub}, err
}

func (d narrowDir) Rename(name string, to vfs.Dir, newName string) error {
	if narrow, ok := to.(narrowDir); ok {
		to = narrow.Dir
	}
	return d.Dir.Rename(name, to, newName)
}

func (d narrowDir) Open(name string, flag vfs.Flag) (vfs.File, error) {
	f, err := d.Dir.Open(name, flag)
	return narrowFile{f}, err
}

func TestCommitToAFileWithoutDurableWritesNeedsASync(t *testing.T) {
	l := newWrappedCommitLab(t, func(fs vfs.FS) vfs.FS { return narrowFS{fs} })
	l.commitNeedsASync(l.image(volA))
}

func TestCommitThatIsDeclinedProvesNoProgress(t *testing.T) {
	l := newWrappedCommitLab(t, func(fs vfs.FS) vfs.FS { return narrowFS{fs} })
	i := l.image(volA)
	for range 7 {
		l.disk.device.BeginDurable()
		defer l.disk.device.EndSync(false)
	}
	done := l.commit(i, "bb")
	l.complete()
	if testkit.Check(t, <-done); l.disk.Congested() {
		t.Error("a disk that completes no sync counts as congested")
	}
}

// A declined durable write may still be posted as an ordinary one. It must also leave the backlog of
// syncs, which the declined writes here would fill several times.
func TestCommitThatIsDeclinedNeedsASync(t *testing.T) {
	l := newCommitLab(t)
	i := l.image(volA)
	l.queue.DeclineOneIn = 2
	for range 1000 {
		w, done := put(2, 0, aligned(blocksOf("bb"))), make(awaited, 1)
		if testkit.Check(t, i.Reserve(w)); !i.postCommit(w, done) {
			testkit.Check(t, i.Write(w))
			testkit.Check(t, i.Sync())
			continue
		}
		l.durableWrites = 0
		i.Submit(false)
		l.complete()
		if testkit.Check(t, <-done); i.TrySync() != (l.durableWrites == 1) {
			t.Fatalf("TrySync is %t after %d durable writes", i.TrySync(), l.durableWrites)
		}
		testkit.Check(t, i.Sync())
	}
	l.queue.DeclineOneIn = 0
	done := l.commit(i, "cc")
	l.complete()
	if testkit.Check(t, <-done); !i.TrySync() {
		t.Error("a later commit did not carry its sync")
	}
}

func TestCommitDoesNotBypassAnInjectedSyncFault(t *testing.T) {
	l := newCommitLab(t)
	i := l.image(volA)
	testkit.Check(t, l.fault.Arm(fault.Rule{Point: faultpoint.DiskSync, Error: "io"}))
	done := l.commit(i, "bb")
	l.complete()
	testkit.Check(t, <-done)
	want(t, i.Sync(), block.ErrIO)
}

// A flush that has failed is never repeated, and no later one of the disk counts.
func TestFailedCommitEndsTheInstance(t *testing.T) {
	l := newCommitLab(t)
	one, other := l.image(volA), l.image(volB)
	testkit.Check(t, l.rules.Add("datasync head.img #1 eio"))
	failed, later := l.commit(one, "bb"), l.commit(other, "bb")
	l.complete()
	want(t, <-failed, block.ErrIO)
	<-later
	for _, i := range []*Image{one, other} {
		if want(t, i.Sync(), block.ErrIO); i.TrySync() {
			t.Error("TrySync succeeds")
		}
	}
	if held := l.disk.device.Space.Held(); held != 0 {
		t.Errorf("%d bytes of credit are still held", held)
	}
}

func TestCommitsCountAsABacklogOfSyncs(t *testing.T) {
	for _, c := range []struct {
		volumes          byte
		fails, congested bool
	}{{volumes: 7}, {volumes: 8, congested: true}, {volumes: 8, fails: true}} {
		l := newCommitLab(t)
		var images []*Image
		for n := range c.volumes {
			images = append(images, l.image(block.VolumeID{UUID: block.UUID{1, n}}))
		}
		if c.fails {
			testkit.Check(t, l.rules.Add("datasync head.img #1 eio"))
		}
		var commits []awaited
		for _, i := range images {
			commits = append(commits, l.commit(i, "b"))
		}
		if l.disk.Congested() {
			t.Error("a disk that completes nothing counts as congested")
		}
		l.complete()
		for _, done := range commits {
			<-done
		}
		if l.disk.Congested() != c.congested {
			t.Errorf("%+v: Congested is %t", c, !c.congested)
		}
	}
}
