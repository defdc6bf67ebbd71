package image

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// inherited is a block that both snapshots of threeVersions read from the base.
const inherited = 3 * grain

// flushed overwrites one block and flushes it, which does not store its checksum.
func (l *sumsLab) flushed(off int64, letter string) {
	l.t.Helper()
	testkit.Check(l.t, errors.Join(do(l.Image, put(1, off, blocksOf(letter))), l.Sync()))
}

// hasOffline checks the condition that a rescue would find after a power cut.
func (l *sumsLab) hasOffline(id block.VolumeID, off int64, expected block.Condition) {
	l.t.Helper()
	d := testkit.Must(OpenOffline(l.mem.Crash(0), "/disk"))
	defer d.Close()
	i := testkit.Must(d.Image(id))
	defer i.Close()
	var found [1]block.Inspected
	if i.ReadBlocks(make([]byte, grain), off, found[:]); found[0].Condition != expected {
		l.t.Fatalf("offline, the block at %d of %s has condition %d, want %d", off, id, found[0].Condition, expected)
	}
}

func (l *sumsLab) beginSnapshot(id block.VolumeID) {
	l.t.Helper()
	testkit.Check(l.t, l.StartClone(block.Clone{Volume: id, Size: l.Size(), Generation: 1, ExtentGroups: allGroups(l.Image), Snapshot: true}))
}

func TestSnapshotDetectsRotWhateverHappensToItsVolume(t *testing.T) {
	turnOff := func(l *sumsLab) { testkit.Check(l.t, l.SetChecksums(false)) }
	write := func(l *sumsLab) { l.flushed(2*grain, "d") }
	crash := func(l *sumsLab) { l.crash(0) }
	begin := func(l *sumsLab) { l.beginSnapshot(snapshotID(0)) }
	finish := func(l *sumsLab) { testkit.Check(l.t, l.FinishClone(l.t.Context(), snapshotID(0))) }
	checkpoints := func(l *sumsLab) { age(l.t, l.Image) }
	resync := func(l *sumsLab) { testkit.Must(l.Fill(fillOf(0, blocksOf("zcaa")), nil)) }
	failedResync := func(l *sumsLab) {
		testkit.Check(l.t, l.rules.Add("write head.img * enospc"))
		defer l.rules.Clear()
		_, err := l.Fill(fillOf(0, blocksOf("zcaa")), nil)
		want(l.t, err, block.ErrNoSpace)
	}
	for name, steps := range map[string][]func(*sumsLab){
		"a crash":                      {write, crash},
		"two crashes":                  {write, crash, write, checkpoints, write, crash},
		"a crash during a snapshot":    {begin, write, crash},
		"a snapshot between crashes":   {write, crash, begin, finish, crash},
		"a failed resync":              {failedResync},
		"a write without checksums":    {turnOff, write, checkpoints},
		"a resync without checksums":   {turnOff, resync, checkpoints},
		"a crash without checksums":    {turnOff, write, crash, turnOff},
		"a snapshot without checksums": {turnOff, begin, finish, write},
	} {
		t.Run(name, func(t *testing.T) {
			l := threeVersions(t)
			for _, step := range steps {
				step(l)
			}
			tamper(t, l.Image, inherited, blocksOf("x"))
			for _, id := range []block.VolumeID{volA, volB, volC} {
				l.hasOffline(id, inherited, block.Corrupt)
				hasCondition(t, openVerifying(t, l.disk, id), inherited, block.Corrupt)
			}
			hasBlocks(t, getImage(t, l.disk, volB), "aaa")
		})
	}
}

func TestSnapshotIsTrustedAsSoonAsItExists(t *testing.T) {
	l := newSumsLab(t, extent)
	l.flushed(inherited, "a")
	l.beginSnapshot(volB)
	l.flushed(0, "b") // commits the layer before the base is synced
	testkit.Check(t, l.FinishClone(t.Context(), volB))
	tamper(t, l.Image, inherited, blocksOf("x"))
	l.crash(0)
	hasCondition(t, openVerifying(t, l.disk, volB), inherited, block.Corrupt)
}

// In each case a layer needs the block after the last crash, although its stored checksum is outdated.
func TestCrashMakesNoNeededBlockCorrupt(t *testing.T) {
	for name, run := range map[string]func(*sumsLab){
		"an unfinished snapshot": func(l *sumsLab) {
			l.flushed(inherited, "n")
			l.beginSnapshot(volB)
			l.flushed(0, "b")
		},
		"a snapshot before the check of an earlier crash": func(l *sumsLab) {
			l.flushed(inherited, "n")
			l.crash(0)
			takeLogged(l.t, l.Image, volB)
		},
		"a deletion that the chain has not committed": func(l *sumsLab) {
			layer := takeLogged(l.t, l.Image, volB).snapshot().Layer
			testkit.Check(l.t, errors.Join(l.disk.Quarantine(volB, "test"), layer.Delete()))
			l.flushed(inherited, "n")
		},
		"its record is lost with the log": func(l *sumsLab) {
			layer := takeLogged(l.t, l.Image, volB).snapshot().Layer
			l.flushed(inherited, "n")
			testkit.Check(l.t, errors.Join(l.chainDir().Unlink(layer.Number.String()+".log"), l.chainDir().Sync()))
		},
		"an older snapshot adopts it": func(l *sumsLab) {
			l.arrived(".")
			l.flushed(inherited, "n")
			l.crash(0)
			newer, older := takeLogged(l.t, l.Image, volC), openVerifying(l.t, l.disk, volB)
			testkit.Check(l.t, errors.Join(older.Adopt(newer, testkit.Must(block.NewChangeMap(0, extent)), 1), older.Sync()))
		},
		"an older snapshot is filled with it": func(l *sumsLab) {
			older := l.arrived(".")
			l.flushed(inherited, "n")
			l.beginSnapshot(volC)
			fillInherited(l.t, older, "n")
		},
		"a resync of the volume shares it": func(l *sumsLab) {
			older := l.arrived("n")
			fillInherited(l.t, l.Image, "n")
			testkit.Check(l.t, older.snapshot().Commit())
		},
		"the cache drops its page": func(l *sumsLab) {
			older := l.arrived("n")
			testkit.Check(l.t, l.rules.Add("write head.sum * enospc"))
			fillInherited(l.t, l.Image, "n")
			for e := int64(1); e < 15; e++ { // more pages than the cache has
				l.flushed(e*extent, "c")
			}
			l.rules.Clear()
			testkit.Check(l.t, older.snapshot().Commit())
		},
		"a close drops its page": func(l *sumsLab) {
			l.arrived("n")
			testkit.Check(l.t, l.rules.Add("write head.sum * enospc"))
			fillInherited(l.t, l.Image, "n")
			l.disk.IdleImages()
			l.disk.IdleImages()
			testkit.Check(l.t, l.CloseIfIdle())
			l.rules.Clear()
			testkit.Check(l.t, getImage(l.t, l.disk, volB).snapshot().Commit())
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSumsLab(t, extent)
			l.flushed(inherited, "a")
			age(t, l.Image)
			run(l)
			l.crash(0)
			if found := inspected(t, l.Image, inherited); found.Condition.Bad() || found.Sum != sums.BlockSum(blocksOf("n")) {
				t.Fatalf("the flushed block is %+v", found)
			}
		})
	}
}

// arrived returns the snapshot volB, rebuilt on this disk before the last checkpoints. It has a letter in
// the inherited block, or nothing yet for ".".
func (l *sumsLab) arrived(letter string) *Image {
	testkit.Must(l.disk.CreateSnapshotImage(Description{ID: volB, Size: l.Size()}, volA, nil))
	i := summedImage(l.t, l.disk, volB, l.Size())
	if letter != "." {
		fillInherited(l.t, i, letter)
	}
	age(l.t, l.Image)
	return i
}

func fillInherited(t *testing.T, i *Image, letter string) {
	t.Helper()
	testkit.Must(i.Fill(fillOf(inherited, blocksOf(letter)), nil))
	testkit.Check(t, i.Sync())
}

func TestRebuiltSnapshotIsTrustedAfterACrash(t *testing.T) {
	l := newSumsLab(t, extent)
	l.flushed(inherited, "a")
	l.arrived("a")
	l.flushed(0, "b")
	tamper(t, l.Image, inherited, blocksOf("x"))
	l.crash(0)
	hasCondition(t, openVerifying(t, l.disk, volB), inherited, block.Corrupt)
}

// The old content would otherwise tie with the replicas that have the write.
func TestRebuiltSnapshotDoesNotVouchForALostWrite(t *testing.T) {
	l := newSumsLab(t, extent)
	l.flushed(inherited, "a")
	age(t, l.Image)
	testkit.Check(t, do(l.Image, put(1, inherited, blocksOf("n"))))
	l.crash(0)
	l.arrived("a")
	hasCondition(t, l.Image, inherited, block.Plausible)
}

// A page that is first written during a checkpoint counts only after the next one has set its paged bit.
func TestPageWrittenDuringASnapshotIsNotTrusted(t *testing.T) {
	l := newSumsLab(t, extent)
	l.flushed(inherited, "n")
	l.mem = l.mem.Crash(0)
	armed := false
	l.Image = openVerifying(t, openDisk(t, vfstest.Inject(l.mem, func(op vfstest.Op) error {
		if op.Kind != "datasync" || op.Name != sums.FileName || !armed {
			return nil
		}
		armed = false
		return errors.Join(l.source().Sums.Touch([]int64{0}), l.source().Sums.FlushExtent(0))
	})), volA)
	for e := range block.ExtentIndex(block.ExtentsPerGroup - 1) {
		testkit.Check(t, l.source().Sums.TouchUncertain(e+1))
	}
	l.flushed(extent, "z")
	armed = true
	if takeLogged(t, l.Image, volB); armed {
		t.Fatal("the snapshot did not sync the checksums")
	}
	l.crash(0)
	hasCondition(t, l.Image, inherited, block.Suspect)
}

func TestVolumeWithoutChecksumsIgnoresThoseOfItsSnapshots(t *testing.T) {
	l := threeVersions(t)
	testkit.Check(t, l.SetChecksums(false))
	tamper(t, l.Image, inherited, blocksOf("x"))
	hasBlocks(t, l.Image, "bcax")
	testkit.Check(t, do(l.Image, put(1, inherited, fill('x', 512))))
	testkit.Check(t, do(l.Image, erase(block.OpZero, false, 0, grain)))
	quick := put(1, grain, blocksOf("q"))
	testkit.Check(t, l.Reserve(quick))
	if done, err := l.cached(quick); !done || err != nil {
		t.Fatalf("cached write: %v, %v", done, err)
	}
	age(t, l.Image)
	l.crash(0)
	for n, expected := range []block.Condition{block.Unchecked, block.Unchecked, block.Good, block.Unchecked} {
		hasCondition(t, l.Image, int64(n)*grain, expected)
	}
	hasCondition(t, openVerifying(t, l.disk, volB), inherited, block.Corrupt)
}

func TestRebuiltSnapshotKeepsItsChecksumsBesideAVolumeWithoutAny(t *testing.T) {
	for name, c := range map[string]struct {
		order   []block.VolumeID
		checked bool
		after   block.Condition
	}{
		"volume first":                 {[]block.VolumeID{volA, volB}, true, block.Corrupt},
		"snapshot first":               {[]block.VolumeID{volB, volA}, true, block.Corrupt},
		"after a snapshot without":     {[]block.VolumeID{volC, volB, volA}, true, block.Corrupt},
		"before a snapshot without":    {[]block.VolumeID{volB, volC, volA}, true, block.Corrupt},
		"volume first, both without":   {[]block.VolumeID{volA, volB}, false, block.Unchecked},
		"snapshot first, both without": {[]block.VolumeID{volB, volA}, false, block.Unchecked},
	} {
		t.Run(name, func(t *testing.T) {
			mem := labFS(t)
			d := openDisk(t, mem)
			for _, id := range c.order {
				if id != volA {
					testkit.Must(d.CreateSnapshotImage(Description{ID: id, Size: extent}, volA, []block.VolumeID{volB}))
				}
				i := newImage(t, d, id, extent)
				testkit.Check(t, i.SetChecksums(id == volB && c.checked))
				testkit.Must(i.Fill(fillOf(0, blocksOf("aaaa")), nil))
				testkit.Check(t, i.Sync())
			}
			source := getImage(t, d, volA)
			testkit.Check(t, do(source, put(1, 0, blocksOf("b"))))
			tamper(t, source, inherited, blocksOf("x"))
			hasCondition(t, openVerifying(t, openDisk(t, mem.Crash(0)), volB), inherited, c.after)
		})
	}
}

// badAfterCrash returns an error if a writable volume has a block that counts as damaged.
func (r *familyRun) badAfterCrash(d *Disk) error {
	found := make([]block.Inspected, windowBlocks)
	for _, v := range r.volumes {
		i, err := d.Image(v.id)
		if v.source != nil || errors.Is(err, block.ErrNotFound) {
			continue
		} else if err != nil {
			return err
		}
		for _, group := range v.groups() {
			if _, ok := i.handle.Index.Absent(windowAt(group), windowSize); !ok {
				continue // it is arriving
			}
			err := errors.Join(i.SetChecksums(true), i.Fetch(block.Inspection{Offset: windowAt(group), Length: windowSize}, found, nil))
			if n := slices.IndexFunc(found, func(b block.Inspected) bool { return b.Condition.Bad() }); n >= 0 || err != nil {
				return fmt.Errorf("volume %s, group %d: block %d is bad, or: %v", v.id, group, n, err)
			}
		}
	}
	return nil
}

func TestPowerCutWithSnapshotsIsNoCorruption(t *testing.T) {
	eachFamilySeed(t, 3, func(r *familyRun) {
		r.switchesChecksums = true
		cut := func(op vfstest.Op) error {
			if r.random.IntN(8) > 0 {
				return nil
			}
			d, err := Open(r.mem.Crash(r.random.Uint64N(6)), labConfig())
			if err == nil {
				err = errors.Join(r.badAfterCrash(d), r.verifySnapshots(d), d.Close())
			}
			if err != nil && !r.t.Failed() {
				r.t.Errorf("after a power cut before %+v: %v", op, err)
			}
			return nil
		}
		for n := 0; n < 80 && !r.t.Failed(); n++ {
			testkit.Check(r.t, r.stepWith(cut))
		}
	})
}
