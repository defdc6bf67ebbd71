package image

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// takeLogged takes a logged snapshot, and opens it with checksums.
func takeLogged(t *testing.T, source *Image, id block.VolumeID) *Image {
	t.Helper()
	clone := block.Clone{Volume: id, Size: source.Size(), Generation: 1, ExtentGroups: allGroups(source), Snapshot: true, Identical: true}
	testkit.Check(t, source.StartClone(clone))
	testkit.Check(t, source.FinishClone(t.Context(), id))
	return openVerifying(t, source.disk, id)
}

func openVerifying(t *testing.T, d *Disk, id block.VolumeID) *Image {
	t.Helper()
	i := getImage(t, d, id)
	testkit.Check(t, i.SetChecksums(true))
	return i
}

func deleteImage(t *testing.T, d *Disk, id block.VolumeID) {
	t.Helper()
	testkit.Check(t, errors.Join(d.Quarantine(id, "test"), d.Purge(id)))
}

// threeVersions has "aaaa" in the snapshot volB, "baaa" in the snapshot volC, and "bcaa" in volA.
func threeVersions(t *testing.T) *sumsLab {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("aaaa"))))
	takeLogged(t, l.Image, volB)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("b"))))
	takeLogged(t, l.Image, volC)
	testkit.Check(t, do(l.Image, put(1, grain, blocksOf("c"))))
	age(t, l.Image)
	return l
}

func (l *sumsLab) chainDir() vfs.Dir {
	return testkit.Must(l.mem.OpenDir("/disk/snapshots/" + l.source().BaseChain().ID.String()))
}

// badBlocks returns the blocks that cannot be read. The others must have their content.
func badBlocks(t *testing.T, i *Image, letters string) (bad []int) {
	t.Helper()
	p := make([]byte, grain)
	for n := range letters {
		if err := i.ReadAt(p, int64(n)*grain); err != nil {
			want(t, err, block.ErrCorrupt)
			bad = append(bad, n)
		} else {
			isAll(t, p, letters[n])
		}
	}
	return bad
}

func TestDamagedPageOfAChainCostsAtMostOneBlock(t *testing.T) {
	l := threeVersions(t)
	intact, losses := l.mem, 0
	for _, file := range testkit.Must(l.chainDir().ReadDir()) {
		l.mem = intact
		for page := range grid.Up(testkit.Must(l.chainDir().Stat(file.Name)).Size) / index.PageSize {
			l.mem = intact.Backup()
			testkit.Must(testkit.Must(l.chainDir().Open(file.Name, 0)).WriteAt(fill(0xee, 64), page*index.PageSize))
			l.crash(1)
			hasBlocks(t, l.Image, "bcaa")
			older, newer := badBlocks(t, openVerifying(t, l.disk, volB), "aaaa"), badBlocks(t, openVerifying(t, l.disk, volC), "baaa")
			if losses += len(older); len(older) > 1 || len(newer) > len(older) {
				t.Fatalf("page %d of %s cost the blocks %v and %v", page, file.Name, older, newer)
			}
		}
	}
	if losses != 2 {
		t.Fatalf("%d pages cost a block, but the logs have 2", losses)
	}
}

func TestMissingLogCostsItsOwnBlocksUntilOneRepair(t *testing.T) {
	l := threeVersions(t)
	name := getImage(t, l.disk, volC).snapshot().Layer.Number.String() + ".log"
	testkit.Check(t, errors.Join(l.disk.Close(), l.chainDir().Unlink(name)))
	l.crash(1)
	older, newer := openVerifying(t, l.disk, volB), openVerifying(t, l.disk, volC)
	if a, b := badBlocks(t, older, "aaaa"), badBlocks(t, newer, "baaa"); !slices.Equal(a, []int{1}) || !slices.Equal(a, b) {
		t.Fatalf("bad blocks: %v and %v", a, b)
	}
	testkit.Check(t, do(older, put(1, grain, blocksOf("a"))))
	hasBlocks(t, older, "aaaa")
	hasBlocks(t, newer, "baaa")
}

func TestLostRecordsNeverRevealNewerData(t *testing.T) {
	for name, lose := range map[string]func(file string) bool{
		"segments": func(file string) bool {
			return !strings.HasPrefix(file, "manifest") && !strings.HasSuffix(file, ".log")
		},
		"journal":   func(file string) bool { return strings.HasSuffix(file, ".log") },
		"manifests": func(file string) bool { return strings.HasPrefix(file, "manifest") },
	} {
		t.Run(name, func(t *testing.T) {
			l := threeVersions(t)
			for _, file := range testkit.Must(l.chainDir().ReadDir()) {
				if lose(file.Name) {
					testkit.Check(t, l.chainDir().Unlink(file.Name))
				}
			}
			l.crash(1)
			testkit.Check(t, do(l.Image, put(1, 2*grain, blocksOf("d"))))
			hasBlocks(t, l.Image, "bcda")
			if _, err := l.disk.Image(volB); !errors.Is(err, block.ErrCorrupt) && len(badBlocks(t, openVerifying(t, l.disk, volB), "aaaa")) == 0 {
				t.Fatal("the damage had no effect")
			}
			hasBlocks(t, takeLogged(t, l.Image, volD), "bcda")
		})
	}
}

func TestScrubRestoresTheSecondCopyOfAnIndex(t *testing.T) {
	l := threeVersions(t)
	for _, suffix := range []string{".b", ".a"} {
		testkit.Check(t, l.disk.Close())
		for _, file := range testkit.Must(l.chainDir().ReadDir()) {
			if strings.HasSuffix(file.Name, suffix) {
				testkit.Check(t, l.chainDir().Unlink(file.Name))
			}
		}
		l.crash(1)
		for n, id := range []block.VolumeID{volB, volC} {
			m := testkit.Must(block.NewChangeMap(0, extent))
			testkit.Check(t, getImage(t, l.disk, id).MarkOwn(m))
			if own := markedIn(m); own != (block.BlockSet{1 << n}) {
				t.Fatalf("snapshot %d owns %x", n, own)
			}
		}
		testkit.Check(t, l.disk.Tidy(t.Context()))
		hasBlocks(t, openVerifying(t, l.disk, volB), "aaaa")
	}
}

func TestBadBlockOfTheBase(t *testing.T) {
	const at = 3 * grain
	for name, c := range map[string]struct {
		change func(*Image) error
		after  block.Condition
	}{
		"is repaired":    {func(i *Image) error { return do(i, put(1, at, blocksOf("a"))) }, block.Good},
		"is overwritten": {func(i *Image) error { return do(i, put(1, at, blocksOf("z"))) }, block.Corrupt},
		"is vouched for": {func(i *Image) error { return verdict(i, block.Vouch, at, sums.BlockSum(blocksOf("x"))) }, block.Corrupt},
		"equals a fill":  {func(i *Image) error { _, err := i.Fill(fillOf(at, blocksOf("x")), nil); return err }, block.Corrupt},
	} {
		t.Run(name, func(t *testing.T) {
			l := threeVersions(t)
			tamper(t, l.Image, at, blocksOf("x"))
			testkit.Check(t, c.change(l.Image))
			hasCondition(t, l.Image, at, block.Good)
			hasCondition(t, getImage(t, l.disk, volB), at, c.after)
		})
	}
}

func TestVerdictsOnASnapshot(t *testing.T) {
	l := threeVersions(t)
	testkit.Check(t, errors.Join(l.disk.Close(), l.dir().Unlink(sums.FileName)))
	l.crash(1)
	newer := openVerifying(t, l.disk, volC)
	hasCondition(t, newer, 2*grain, block.Uncovered)
	testkit.Check(t, verdict(newer, block.Vouch, 2*grain, sums.BlockSum(blocksOf("a"))))
	hasCondition(t, l.Image, 2*grain, block.Good)
	testkit.Check(t, verdict(newer, block.CondemnBlind, grain, 0))
	l.crash(0)
	hasCondition(t, openVerifying(t, l.disk, volC), grain, block.Condemned)
	hasBlocks(t, openVerifying(t, l.disk, volB), "aaa")
}

func TestReplacedSourceIsNoBase(t *testing.T) {
	l := threeVersions(t)
	testkit.Check(t, errors.Join(l.disk.Close(), l.dir().Unlink(index.FileName)))
	d := l.open()
	deleteImage(t, d, volA)
	newImage(t, d, volA, extent)
	_, err := d.Image(volB)
	want(t, err, block.ErrCorrupt)
}

func TestFirstWritesToAHoleShareOneSave(t *testing.T) {
	l := newSumsLab(t, extent)
	snapshot := takeLogged(t, l.Image, volB)
	testkit.Check(t, do(l.Image, put(1, 9*grain, blocksOf("a"))))
	if !l.source().BaseChain().Chain.Saved(l.handle.Index.RangeOf(0)) {
		t.Fatal("the rest of the hole is not saved")
	}
	isAll(t, get(t, snapshot, 0, extent), 0)
}

// Each step frees 16 MiB or keeps the disk's usage, with 6 MiB of room.
func TestFullDiskCanStillTrimAndDelete(t *testing.T) {
	const size, slack = 16 << 20, 1 << 20
	mem := labFS(t)
	d := openDisk(t, mem, func(c *Config) { c.Reserve = 6 << 20 })
	source := summedImage(t, d, volA, 2*size)
	testkit.Check(t, do(source, put(1, 0, fill('a', 2*size))))
	oldest := takeLogged(t, source, volB)
	testkit.Check(t, do(source, put(1, 0, fill('b', size))))
	takeLogged(t, source, volC)
	testkit.Check(t, do(source, put(1, 0, fill('c', size))))
	usage := testkit.Must(d.Usage())
	mem.SetCapacity(usage.Capacity - usage.Available + d.device.Space.Reserve)
	hasRoom := func(bytes int64) {
		t.Helper()
		testkit.Check(t, d.Tidy(t.Context()))
		if free := testkit.Must(d.Usage()).Available; free < bytes-slack {
			t.Fatalf("%d bytes are free, want %d", free, bytes)
		}
		isAll(t, get(t, oldest, 0, 2*size), 'a')
	}
	hasRoom(0)
	want(t, do(source, put(1, size, fill('d', slack))), block.ErrNoSpace)
	testkit.Check(t, do(source, put(1, 0, fill('d', slack))))
	testkit.Check(t, do(source, erase(block.OpTrim, false, size, size)))
	deleteImage(t, d, volC)
	hasRoom(size)
	deleteImage(t, d, volA)
	hasRoom(2 * size)
}

func TestFamilyArrivesThinAndLeavesNothingInAnyOrder(t *testing.T) {
	const members, changed = 8, 16 * grain
	for seed := range uint64(10) {
		var moved atomic.Int64
		d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if op.Kind == "write" && strings.HasSuffix(op.Name, ".log") {
				moved.Add(op.Length)
			}
			return nil
		}))
		var ids []block.VolumeID
		for n := range members - 1 {
			ids = append(ids, snapshotID(n))
		}
		ids = append(ids, volA)
		atMost := func(limit int64) {
			testkit.Check(t, errors.Join(d.Tidy(t.Context()), d.Tidy(t.Context())))
			if usage := testkit.Must(d.Usage()); usage.Capacity-usage.Available > limit+members*10*index.PageSize {
				t.Fatalf("seed %d: %d bytes are used for %d of data", seed, usage.Capacity-usage.Available, limit)
			}
		}
		random := rand.New(rand.NewPCG(seed, 3))
		for _, n := range random.Perm(members) {
			if desc := (Description{ID: ids[n], Size: block.MaxFill}); ids[n] != volA {
				testkit.Must(d.CreateSnapshotImage(desc, volA, ids[:n]))
			}
			i := summedImage(t, d, ids[n], block.MaxFill)
			testkit.Must(i.Fill(fillOf(0, slices.Concat(fill('b', n*changed), fill('a', block.MaxFill-n*changed))), nil))
			testkit.Check(t, i.Sync())
		}
		atMost(block.MaxFill + (members-1)*changed)
		moved.Store(0)
		for _, n := range random.Perm(members) {
			testkit.Check(t, getImage(t, d, ids[n]).Settle(1, nil, []block.GroupIndex{0}))
		}
		if atMost(0); moved.Load() > block.MaxFill/4 {
			t.Fatalf("seed %d: leaving wrote %d bytes to logs", seed, moved.Load())
		}
	}
}

// awaited is a block.Completion.
type awaited chan error

func (a awaited) Complete(err error) { a <- err }
func (a awaited) Settle()            {}

// Snapshots are read, refilled and deleted while all paths write to their base.
func TestSnapshotsUnderWrites(t *testing.T) {
	fs, config := realDisk(t)
	config.Mode = Direct
	d := openDisk(t, fs, func(c *Config) { *c = config })
	const writers = 8
	source := summedImage(t, d, volA, block.MaxFill)
	contents := map[*Image][]byte{}
	for round := range 12 {
		newest := takeLogged(t, source, snapshotID(round))
		contents[newest] = get(t, source, 0, block.MaxFill)
		var running sync.WaitGroup
		run := func(times int, work func(n int) error) {
			running.Go(func() {
				for n := range times {
					if err := work(n); err != nil {
						t.Error(err)
					}
				}
			})
		}
		for writer := range writers {
			random, done := rand.New(rand.NewPCG(uint64(round), uint64(writer))), make(awaited, 1)
			run(30, func(int) error {
				w := put(1, int64(random.IntN(32)*writers+writer)*grain, aligned(fill(byte(random.IntN(3)), grain)))
				if err := source.Reserve(w); err != nil || writer == 0 || !source.post(w, done) {
					return errors.Join(err, source.Write(w))
				}
				source.Submit(writer%2 == 0)
				return <-done
			})
		}
		for i, content := range contents {
			p := make([]byte, len(content))
			run(10, func(n int) error {
				if err := i.ReadAt(p, 0); err != nil || !bytes.Equal(p, content) {
					return errors.Join(err, errors.New("a snapshot has changed"))
				}
				if i != newest || n%3 != 1 {
					return nil
				}
				_, err := i.Fill(fillOf(0, content), nil)
				return err
			})
		}
		run(1, func(int) error { return d.Tidy(t.Context()) })
		if running.Wait(); round%3 > 0 {
			delete(contents, newest)
			deleteImage(t, d, newest.handle.ID)
		}
	}
}

func TestFamilyLeavesADiskWithoutAFreeBlock(t *testing.T) {
	mem := labFS(t)
	d := openDisk(t, mem, func(c *Config) { c.Reserve = device.BallastSize })
	source := summedImage(t, d, volA, 2*extent)
	testkit.Check(t, do(source, put(1, 0, fill('a', extent))))
	snapshot := takeLogged(t, source, volB)
	space := testkit.Must(d.device.Dir.Space())
	mem.SetCapacity(space.Capacity - space.Available)
	testkit.Check(t, source.Settle(1, nil, allGroups(source)))
	isAll(t, get(t, snapshot, 0, extent), 'a')
	testkit.Check(t, snapshot.Settle(1, nil, allGroups(source)))
	if left := testkit.Must(source.dataAllocated()); left > 0 {
		t.Fatalf("the source still has %d bytes", left)
	}
}

func TestDigestOfASnapshotTakesNoBufferOfFills(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := threeVersions(t)
		for range bounceCount {
			defer l.disk.device.Digests.Put(l.disk.device.Digests.Get())
		}
		testkit.Check(t, getImage(t, l.disk, volB).Digest(1, 0, grain, make([]uint64, 1)))
	})
}
