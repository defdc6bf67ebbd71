package image

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// kin is volA with checksums and its relatives, with the content that each must have.
type kin struct {
	t       *testing.T
	mem     *vfstest.Mem
	disk    *Disk
	reflink bool
	content map[block.VolumeID][]byte
	last    block.Generation
	random  *rand.ChaCha8

	hook          vfstest.Hook
	read, written atomic.Int64 // bytes of images and logs
}

const kinGroup = block.ExtentsPerGroup * extent

func newKin(t *testing.T, reflink bool, size int64) *kin {
	k := &kin{t: t, mem: labFS(t), reflink: reflink, content: map[block.VolumeID][]byte{volA: make([]byte, size)}, last: 1, random: rand.NewChaCha8([32]byte{})}
	k.open()
	summedImage(t, k.disk, volA, size)
	return k
}

// withAndWithoutReflink runs a test on both kinds of disks.
func withAndWithoutReflink(t *testing.T, size int64, test func(*testing.T, *kin)) {
	for _, reflink := range []bool{true, false} {
		t.Run(fmt.Sprint("reflink=", reflink), func(t *testing.T) {
			t.Parallel()
			test(t, newKin(t, reflink, size))
		})
	}
}

func (k *kin) open(change ...func(*Config)) {
	k.disk = openDisk(k.t, vfstest.Inject(k.mem, func(op vfstest.Op) error {
		switch data := op.Name == datafile.FileName || strings.HasSuffix(op.Name, ".log"); {
		case op.Kind == "clone" && !k.reflink:
			return block.ErrUnsupported
		case op.Kind == "read" && data:
			k.read.Add(op.Length)
		case op.Kind == "write" && data:
			k.written.Add(op.Length)
		}
		if k.hook == nil {
			return nil
		}
		return k.hook(op)
	}), change...)
}

// image opens an image as a primary does.
func (k *kin) image(id block.VolumeID) *Image {
	k.t.Helper()
	i := getImage(k.t, k.disk, id)
	if !i.Sealed() {
		testkit.Check(k.t, i.Seal(i.Generation()+1, 0))
	}
	testkit.Check(k.t, i.SetChecksums(true))
	return i
}

func (k *kin) write(id block.VolumeID, off, length int64) {
	k.t.Helper()
	p := k.content[id][off : off+length]
	k.random.Read(p)
	testkit.Check(k.t, do(k.image(id), put(1, off, p)))
}

func (k *kin) trim(id block.VolumeID, off, length int64) {
	k.t.Helper()
	clear(k.content[id][off : off+length])
	testkit.Check(k.t, do(k.image(id), erase(block.OpTrim, false, off, length)))
}

// start starts a snapshot or clone, and returns its FinishClone.
func (k *kin) start(from, to block.VolumeID, change ...func(*block.Clone)) (finish func() error) {
	k.t.Helper()
	i := k.image(from)
	k.last += 2
	c := into(i, to, k.last)
	c.Identical = true
	for _, f := range change {
		f(&c)
	}
	testkit.Check(k.t, i.StartClone(c))
	k.content[to] = append(bytes.Clone(k.content[from]), make([]byte, c.Size-i.Size())...)
	return func() error { return i.FinishClone(k.t.Context(), to) }
}

func cutsSnapshot(c *block.Clone) { c.Snapshot = true }

func (k *kin) snapshot(to block.VolumeID) {
	k.t.Helper()
	testkit.Check(k.t, k.start(volA, to, cutsSnapshot)())
}

func (k *kin) check(ids ...block.VolumeID) {
	k.t.Helper()
	for _, id := range ids {
		if i := k.image(id); !bytes.Equal(get(k.t, i, 0, int(i.Size())), k.content[id]) {
			k.t.Fatalf("volume %s has the wrong content", id)
		}
	}
}

func (k *kin) has(id block.VolumeID) bool { return slices.Contains(k.disk.Images(), id) }

// cutPower runs an operation, and checks what a power cut could leave before each change of a file.
func (k *kin) cutPower(operation func(), check func(after *kin, finished bool)) {
	var crashes []*vfstest.Mem
	var mu sync.Mutex
	k.hook = func(op vfstest.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if !slices.Contains([]string{"opendir", "readdir", "stat", "statfile", "space", "read", "seek", "map", "evict"}, op.Kind) {
			crashes = append(crashes, k.mem.Crash(0), k.mem.Crash(1), k.mem.Crash(k.random.Uint64()))
		}
		return nil
	}
	operation()
	k.hook = nil
	for n, mem := range append(crashes, k.mem.Crash(0)) {
		passed := k.t.Run(fmt.Sprint("crash ", n), func(t *testing.T) {
			after := &kin{t: t, mem: mem, reflink: k.reflink, content: map[block.VolumeID][]byte{}, last: k.last, random: k.random}
			for id, p := range k.content {
				after.content[id] = bytes.Clone(p)
			}
			after.open()
			check(after, n == len(crashes))
		})
		if !passed {
			return
		}
	}
}

// diverge gives the snapshots volB and volC blocks in logs and in the base, and holes.
func (k *kin) diverge() {
	k.write(volA, 0, 12*grain)
	k.write(volA, extent-grain, 3*grain)
	k.snapshot(volB)
	k.write(volA, grain, grain)
	k.write(volA, 20*grain, grain)
	k.trim(volA, extent, grain)
	k.snapshot(volC)
	k.write(volA, grain, 9*grain)
	k.write(volA, extent+30*grain, grain)
}

func TestPowerCutDuringAnAssembledClone(t *testing.T) {
	for name, source := range map[string]block.VolumeID{"live": volA, "snapshot": volB} {
		t.Run(name, func(t *testing.T) {
			withAndWithoutReflink(t, 2*extent-grain, func(t *testing.T, k *kin) {
				k.diverge()
				finish := k.start(source, volD, func(c *block.Clone) { c.Size += 2 * grain })
				k.write(source, 11*grain, 2*grain)
				k.cutPower(func() { testkit.Check(t, finish()) }, func(after *kin, finished bool) {
					if after.check(volB, volC); finished || after.has(volD) {
						after.check(volD)
						hasCondition(after.t, after.image(volD), grain, block.Good)
					}
				})
			})
		})
	}
}

func TestCloneOfASnapshotIgnoresAWriteToTheBlockItIsTaking(t *testing.T) {
	withAndWithoutReflink(t, extent, func(t *testing.T, k *kin) {
		k.write(volA, 0, grain)
		k.snapshot(volB)
		finish := k.start(volB, volC)
		k.hook = func(op vfstest.Op) error {
			if op.Name == datafile.FileName && (op.Kind == "clone" || op.Kind == "read") {
				k.hook = nil
				k.write(volA, 0, 2*grain)
			}
			return nil
		}
		if testkit.Check(t, finish()); k.hook != nil {
			t.Fatal("the clone took nothing from the base")
		}
		k.check(volA, volB, volC)
	})
}

// damage takes the snapshot volB with bad blocks in its log and in the base, and returns a check that a
// volume has the same ones.
func (k *kin) damage() (check func(block.VolumeID)) {
	t, a := k.t, k.image(volA)
	k.write(volA, 0, 8*grain)
	for _, off := range []int64{0, 4 * grain} {
		tamper(t, a, off, fill(1, grain))
		testkit.Check(t, verdict(a, block.CondemnBlind, off+grain, 0))
		testkit.Check(t, verdict(a, block.Condemn, off+2*grain, 7))
	}
	k.snapshot(volB)
	k.write(volA, 0, 4*grain)
	return func(id block.VolumeID) {
		for n := range int64(8) {
			hasCondition(t, k.image(id), n*grain, []block.Condition{block.Corrupt, block.Condemned, block.Condemned, block.Good}[n%4])
			if got, wanted := inspected(t, k.image(id), n*grain), inspected(t, k.image(volB), n*grain); got != wanted {
				t.Errorf("block %d is %+v, want %+v", n, got, wanted)
			}
		}
	}
}

func TestCloneOfASnapshotKeepsBadBlocksBad(t *testing.T) {
	withAndWithoutReflink(t, extent, func(t *testing.T, k *kin) {
		check := k.damage()
		testkit.Check(t, k.start(volB, volC)())
		check(volC)
	})
}

func TestCopyNeverTurnsAnUnreadableBlockIntoZeros(t *testing.T) {
	for _, checked := range []bool{true, false} {
		k := newKin(t, false, extent)
		a := k.image(volA)
		testkit.Check(t, a.SetChecksums(false))
		testkit.Check(t, do(a, put(1, 0, fill(1, 2*grain))))
		finish := k.start(volA, volB, func(*block.Clone) { testkit.Check(t, a.SetChecksums(checked)) })
		k.hook = func(op vfstest.Op) error {
			if op.Kind == "read" && op.Name == datafile.FileName && op.Offset == 0 {
				return block.ErrIO
			}
			return nil
		}
		testkit.Check(t, finish())
		k.hook = nil
		b := k.image(volB)
		testkit.Check(t, b.SetChecksums(checked))
		if want(t, b.ReadAt(make([]byte, grain), 0), block.ErrCorrupt); checked {
			hasCondition(t, b, grain, block.Unchecked)
		}
	}
}

func TestCopyLeavesRoomForClients(t *testing.T) {
	k := newKin(t, false, kinGroup)
	k.write(volA, 0, kinGroup)
	k.mem.SetCapacity(2*spaceUsed(t, k.disk) + extent)
	want(t, k.start(volA, volB)(), block.ErrNoSpace)
	if k.check(volA); len(names(t, k.disk)) != 1 {
		t.Errorf("left: %q", names(t, k.disk))
	}
}

func TestSnapshotOfASnapshotIsALayer(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.diverge()
	finish := k.start(volC, volD, cutsSnapshot)
	k.write(volC, 0, 2*grain)
	k.read.Store(0)
	if testkit.Check(t, finish()); k.image(volD).snapshot() == nil || k.read.Load() > 0 {
		t.Errorf("it is plain, or has read %d bytes", k.read.Load())
	}
	k.write(volA, 0, 2*extent)
	k.check(volA, volB, volC, volD)
}

func TestSourceClosesWhileItsCloneWaitsForTheNewVolume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := newKin(t, true, extent)
		finish, result := k.start(volA, volB, cutsSnapshot), make(chan error)
		k.disk.place(volB).mu.Lock() // as by an open that waits for the source
		defer k.disk.place(volB).mu.Unlock()
		go func() { result <- finish() }()
		synctest.Wait()
		testkit.Check(t, k.disk.Quarantine(volA, "deleted"))
		want(t, <-result, block.ErrShutdown)
	})
}

// count counts the operations of one kind on files with a suffix, from now on.
func (k *kin) count(kind, suffix string) *atomic.Int64 {
	var n atomic.Int64
	k.hook = func(op vfstest.Op) error {
		if op.Kind == kind && strings.HasSuffix(op.Name, suffix) {
			n.Add(1)
		}
		return nil
	}
	return &n
}

func (k *kin) hasFree(fraction float64) {
	k.t.Helper()
	if u := testkit.Must(k.disk.Usage()); float64(u.Available) < fraction*float64(u.Capacity) {
		k.t.Errorf("less than %v of the disk is free: %+v", fraction, u)
	}
}

// scatteredKin has a snapshot volB whose log consists of short stretches.
func scatteredKin(t *testing.T, size int64) *kin {
	k := newKin(t, true, size)
	k.mem = vfstest.NewMem() // with regions of more than one block
	testkit.Check(t, k.mem.MkdirAll("/disk"))
	testkit.Check(t, k.mem.MkdirAll("/state"))
	testkit.Must(Init(k.mem, "/disk", labCluster, block.Geometry{ExtentSize: kinGroup}))
	k.open(func(c *Config) { c.Geometry.ExtentSize = kinGroup })
	summedImage(t, k.disk, volA, size)
	k.write(volA, 0, size)
	k.snapshot(volB)
	for off := int64(0); off < size; off += 8 * grain {
		k.write(volA, off, 7*grain)
	}
	return k
}

func TestCloneIgnoresAWriteToTheCloneThatItSharesWith(t *testing.T) {
	k := scatteredKin(t, 16*grain)
	testkit.Check(t, k.start(volB, volC)())
	finish, raced := k.start(volB, volD), false
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "clone" && op.Name == datafile.FileName && op.Offset == 0 {
			k.hook, raced = nil, true
			k.write(volC, grain, grain)
		}
		return nil
	}
	k.image(volC)
	k.written.Store(0)
	testkit.Check(t, finish())
	if n := k.written.Load(); !raced || n != 2*grain {
		t.Errorf("raced: %t; the two clones wrote %d bytes, want one block each", raced, n)
	}
	k.check(volC, volD)
}

func TestCloneSharesShortStretchesOnATightDisk(t *testing.T) {
	k := scatteredKin(t, kinGroup)
	k.mem.SetCapacity(spaceUsed(t, k.disk) * 13 / 10)
	testkit.Check(t, k.start(volB, volC)())
	k.hasFree(0.15)
	k.check(volC)
}

func TestCloneAndRevertBeyondTheFileSizeLimit(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.diverge()
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "truncate" && op.Name == datafile.FileName && op.Offset+op.Length > kinGroup {
			return block.ErrTooLarge
		}
		return nil
	}
	larger := func(c *block.Clone) { c.Size = 2 * kinGroup }
	testkit.Check(t, k.start(volB, volD, larger)())
	testkit.Check(t, k.startRevert(volB, larger)())
	for _, id := range []block.VolumeID{volA, volD} {
		if !bytes.Equal(get(t, k.image(id), 0, kinGroup), k.content[id][:kinGroup]) {
			t.Errorf("volume %s has the wrong content", id)
		}
	}
}

func TestCloneOfASnapshotSyncsTheBlocksThatItShares(t *testing.T) {
	k := newKin(t, true, extent)
	k.write(volA, 0, grain)
	k.snapshot(volB)
	k.write(volA, 0, grain)
	testkit.Check(t, k.image(volB).Sync())
	testkit.Must(k.image(volA).Fill(fillOf(0, k.content[volB][:grain]), nil))
	finish, syncs := k.start(volB, volC), k.count("datasync", datafile.FileName)
	if testkit.Check(t, finish()); syncs.Load() == 0 {
		t.Error("the base was not synced")
	}
}
