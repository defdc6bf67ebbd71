package image

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// thickLab is a preallocated volume with checksums on a real file system.
type thickLab struct {
	*agedLab
	calls, written, read atomic.Int64 // on head.img; the last two in bytes
}

func preallocatedDescription(id block.VolumeID) Description {
	return Description{ID: id, Version: 1, Policy: map[string]string{PreallocateKey: "true"}}
}

func newThickLab(t *testing.T, kind string, mode Mode, size int) *thickLab {
	t.Helper()
	l := &thickLab{agedLab: &agedLab{mounted: mount(t, kind), mode: mode, content: vfs.AlignedBuffer(size)}}
	testkit.Must(Init(vfs.OS{}, l.point, labCluster, agedGeometry))
	l.start()
	l.image = summedImage(t, l.disk, volA, int64(size))
	l.onImage(func(op vfstest.Op) {
		if l.calls.Add(1); op.Kind == "write" {
			l.written.Add(op.Length)
		} else if op.Kind == "read" {
			l.read.Add(op.Length)
		}
	})
	return l
}

func eachThickLab(t *testing.T, size int, run func(*testing.T, *thickLab)) {
	for _, kind := range []string{"xfs", "ext4"} {
		for _, mode := range []Mode{Direct, Buffered} {
			t.Run(kind+"/"+mode.String(), func(t *testing.T) { run(t, newThickLab(t, kind, mode, size)) })
		}
	}
}

// onImage replaces the function that sees each operation on head.img before it runs.
func (l *thickLab) onImage(see func(vfstest.Op)) {
	l.hook.Store(new(vfstest.Hook(func(op vfstest.Op) error {
		if op.Name == datafile.FileName {
			see(op)
		}
		return nil
	})))
}

func (l *thickLab) step() bool {
	return testkit.Must(l.disk.Preallocate(preallocatedDescription(volA), true, func() []block.GroupIndex { return allGroups(l.image) }))
}

// finish runs all steps, checks the result, and returns the bytes that they wrote.
func (l *thickLab) finish() int64 {
	l.t.Helper()
	before := l.written.Load()
	for l.step() {
	}
	size := l.image.Size()
	m := testkit.Must(l.image.source().Data.MapSpace(grid.Range{End: size}))
	found := Preallocation{Reserved: size - m.Holes.Size() - m.Shared.Size()}
	found.Ready = found.Reserved - m.Unwritten.Size()
	if reported := l.disk.Preallocation(volA); found.Ready != size || reported.Ready != size || reported.Reserved != size {
		l.t.Errorf("of %d bytes, the file has %+v and the disk reports %+v", size, found, reported)
	}
	hasContent(l.t, l.disk, volA, l.content)
	return l.written.Load() - before
}

func (l *thickLab) erase(op block.Op, noHole bool, off, length int64) {
	l.t.Helper()
	clear(l.content[off:][:length])
	testkit.Check(l.t, do(l.image, erase(op, noHole, off, length)))
}

// exhaust leaves the disk only its reserve, and returns the file that has the rest.
func (l *thickLab) exhaust() vfs.File {
	l.disk.device.Space.Reserve = 16 << 20
	f := l.file("neighbour")
	l.t.Cleanup(func() { _ = f.Close() })
	testkit.Check(l.t, f.ZeroRange(0, testkit.Must(l.disk.Usage()).Available+pieceSize))
	return f
}

func changedBlocks(t *testing.T, old, now *Image) (n int) {
	for _, c := range changes(t, old, now) {
		if c != block.Unchanged {
			n++
		}
	}
	return n
}

func TestPreallocationKeepsConcurrentWrites(t *testing.T) {
	eachThickLab(t, 16<<20, func(t *testing.T, l *thickLab) {
		l.step()
		testkit.Check(t, l.change(5*grain)) // on a buffered disk, the extent map does not show it
		var writers sync.WaitGroup
		for w := range 4 {
			writers.Go(func() {
				for _, n := range rand.Perm(len(l.content) / grain / 16) {
					if err := l.change(int64(16*n+w) * grain); err != nil {
						t.Error(err)
					}
				}
			})
		}
		for l.step() {
		}
		writers.Wait()
		l.finish()
	})
}

func TestZerosExcludeOnlyTheWritesToTheirPiece(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 2*pieceSize)
	testkit.Check(t, errors.Join(l.change(0), l.change(pieceSize)))
	l.step()
	x, running := l.image.handle.Index, index.Access{Off: grain, Length: grain}
	testkit.Check(t, l.image.handle.Index.Admit(&running))
	if l.written.Store(0); !l.step() || l.written.Load() > 0 {
		t.Fatal("the step did not wait for a running write")
	}
	x.Finish(&running)
	var states [2]index.Readiness
	l.onImage(func(op vfstest.Op) {
		for n := 0; op.Kind == "write" && n < len(states); n++ {
			a := index.Access{Off: int64(n)*pieceSize + grain, Length: grain}
			if states[n], _ = x.Begin(&a); states[n] == index.Ready {
				x.Finish(&a)
			}
		}
	})
	if l.step(); states != [2]index.Readiness{index.Excluded, index.Ready} {
		t.Errorf("writes inside and outside the piece were %v", states)
	}
}

func TestPreallocationWorkFollowsTheChanges(t *testing.T) {
	for _, size := range []int64{20 << 20, 200 << 20} {
		l := newThickLab(t, "xfs", Direct, int(size))
		for l.written.Load() < size/2 {
			if l.step(); l.written.Load() > 0 && l.disk.Preallocation(volA).Reserved < size {
				t.Fatal("zeros were written before all space was reserved")
			}
		}
		testkit.Check(t, l.disk.Close())
		l.start()
		l.image = openVerifying(t, l.disk, volA)
		if rest := l.finish(); rest != size/2 || len(l.image.Behind()) > 0 {
			t.Errorf("size %d: %d bytes after a restart half way, and the dirty bits %v", size, rest, l.image.Behind())
		}
		takeLogged(t, l.image, volB)
		if l.calls.Store(0); l.step() || l.calls.Load() > 0 {
			t.Errorf("size %d: a snapshot of a finished image causes work", size)
		}
		testkit.Check(t, l.change(0))
		l.read.Store(0)
		l.erase(block.OpTrim, false, 0, size) // as mkfs does
		if read, written := l.read.Load(), l.finish(); read > index.PageSpan || written != index.PageSpan {
			t.Errorf("size %d: a trim of everything read %d bytes, and %d were written again", size, read, written)
		}
	}
}

func TestPreallocatedImageWorksOnAFullDisk(t *testing.T) {
	eachThickLab(t, 8<<20, func(t *testing.T, l *thickLab) {
		l.step() // reserved, but not written
		l.exhaust()
		for _, length := range []int64{512, 64 << 10, 5<<20 + 512} {
			for _, w := range []block.IO{{Op: block.OpTrim}, {Op: block.OpZero}, {Op: block.OpZero, NoHole: true}} {
				testkit.Check(t, errors.Join(l.change(grain), l.change(4<<20), l.change(5<<20+2*grain)))
				if l.erase(w.Op, w.NoHole, grain, length); !testkit.Must(l.image.source().Data.Raw.Mapped(0, l.image.Size())) {
					t.Fatalf("%v of %d bytes gave up space", w.Op, length)
				}
				l.finish()
			}
		}
		testkit.Check(t, l.change(0))
		takeLogged(t, l.image, volB)
		want(t, do(l.image, put(3, 0, fill(9, grain))), block.ErrNoSpace)
		l.erase(block.OpTrim, false, 0, pieceSize)
	})
}

func TestPreallocationWaitsForSpace(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 8<<20)
	neighbour := l.exhaust()
	l.erase(block.OpTrim, false, 0, 8<<20)
	if l.step(); l.step() || l.disk.Preallocation(volA).Reserved > 0 {
		t.Fatal("preallocation goes on without space")
	}
	testkit.Check(t, neighbour.Truncate(0))
	l.finish()
}

func TestPreallocationThatMayTakeNoSpaceStillMeasures(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 8<<20)
	testkit.Check(t, l.change(0))
	measure := func() {
		for testkit.Must(l.disk.Preallocate(preallocatedDescription(volA), false, func() []block.GroupIndex { return allGroups(l.image) })) {
		}
	}
	measure()
	if got := l.disk.Preallocation(volA).Reserved; got < grain || got > pieceSize {
		t.Errorf("%d bytes are reserved, want only those of one write", got)
	}
	before := l.disk.Preallocation(volA).Reserved
	testkit.Check(t, l.change(4<<20))
	testkit.Eventually(t, time.Minute, "the space of a later write counts", func() bool {
		measure()
		return l.disk.Preallocation(volA).Reserved > before
	})
	l.finish()
}

func TestZerosDoNotBloatSnapshots(t *testing.T) {
	eachThickLab(t, 32<<20, func(t *testing.T, l *thickLab) {
		testkit.Check(t, l.change(0))
		old := takeLogged(t, l.image, volB)
		l.finish()
		testkit.Check(t, errors.Join(l.change(pieceSize), l.change(20<<20)))
		l.erase(block.OpTrim, false, 2<<20, 10<<20)
		l.finish()
		now := takeLogged(t, l.image, volC)
		if since, all := changedBlocks(t, old, now), changedBlocks(t, nil, now); since != 2 || all != 3 {
			t.Errorf("%d blocks changed and %d have data, want 2 and 3", since, all)
		}
		if log := testkit.Must(old.dataAllocated()); log >= pieceSize {
			t.Errorf("the log takes %d bytes", log)
		}
		deleteImage(t, l.disk, volA)
		testkit.Check(t, l.disk.Tidy(t.Context()))
		hasContent(t, l.disk, volC, l.content)
		base := testkit.Must(l.disk.device.OpenFile(now.snapshot().History.Retired.Dir, datafile.FileName, vfs.ReadOnly))
		defer base.Close()
		if kept := testkit.Must(base.Stat()).Allocated; kept > 2*index.PageSpan+pieceSize {
			t.Errorf("the snapshots keep %d bytes of the deleted volume", kept)
		}
	})
}

func TestBlankBytesFollowWrites(t *testing.T) {
	const size = 16 << 20
	l := newThickLab(t, "ext4", Direct, size)
	l.finish()
	testkit.Check(t, l.change(0))
	takeLogged(t, l.image, volB)
	testkit.Check(t, l.change(2*index.PageSpan))
	for _, when := range []string{"at first", "after a restart"} {
		if used := l.disk.used()[volB]; used < index.PageSpan || used > 2*index.PageSpan {
			t.Errorf("%s, the snapshot uses %d bytes", when, used)
		}
		l.image = getImage(t, l.disk, volA)
		if p := l.progress(); p.Blank != size-2*index.PageSpan {
			t.Errorf("%s, the progress is %+v", when, p)
		}
		testkit.Check(t, l.disk.Close())
		l.start()
	}
}

func TestPreallocationWithoutChecksums(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 16<<20)
	testkit.Check(t, l.image.SetChecksums(false))
	l.finish()
	testkit.Check(t, errors.Join(l.change(0), l.change(12<<20)))
	l.erase(block.OpTrim, false, 0, 8<<20)
	written := l.finish()
	snapshot := takeLogged(t, l.image, volB)
	l.read.Store(0)
	if data := changes(t, nil, snapshot)[12<<20/grain]; data != block.Changed || l.read.Load() > 0 || written != 8<<20 {
		t.Errorf("the data is %v, the comparison read %d bytes, and %d were zeroed again", data, l.read.Load(), written)
	}
}

func TestPreallocationEndsSharingWithClones(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 32<<20)
	testkit.Check(t, l.change(0))
	l.finish()
	for _, source := range []*Image{l.image, takeLogged(t, l.image, volB)} {
		clone := snapshotOf(t, source)
		l.finish()
		hasContent(t, l.disk, clone.handle.ID, l.content)
		if took := testkit.Must(clone.dataAllocated()); took > index.PageSpan+pieceSize {
			t.Errorf("the clone takes %d bytes", took)
		}
	}
}

func TestPreallocationEndsSharingOnAKernelThatCannotUnshare(t *testing.T) {
	for _, mode := range []Mode{Direct, Buffered} {
		t.Run(mode.String(), func(t *testing.T) {
			l := newThickLab(t, "xfs", mode, 8<<20)
			count := *l.hook.Load()
			l.hook.Store(new(vfstest.Hook(func(op vfstest.Op) error {
				if op.Kind == "unshare" { // as with large pages, or before Linux 5.15
					return block.ErrUnsupported
				}
				return count(op)
			})))
			testkit.Check(t, l.change(0))
			l.finish()
			clone := snapshotOf(t, l.image)
			l.finish()
			hasContent(t, l.disk, clone.handle.ID, l.content)
		})
	}
}

func TestPreallocationFollowsMigrations(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 8<<20)
	l.finish()
	groups := allGroups(l.image)
	testkit.Check(t, errors.Join(l.image.Settle(1, nil, groups), l.image.Arrive(1, groups)))
	for l.step() {
	}
	if took := testkit.Must(l.image.dataAllocated()); took > 0 || l.disk.Preallocation(volA).Reserved > 0 {
		t.Errorf("a migrating group takes %d bytes, and reports %+v", took, l.disk.Preallocation(volA))
	}
	testkit.Check(t, l.image.Settle(1, groups, nil))
	l.finish()
}

func TestPreallocationFreesGroupsThatArePlacedElsewhere(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 72<<20)
	testkit.Check(t, l.change(64<<20))
	l.finish()
	moved := preallocatedDescription(volA)
	for moved.Version++; testkit.Must(l.disk.Preallocate(moved, true, func() []block.GroupIndex { return nil })); {
	}
	hasContent(t, l.disk, volA, l.content)
	if took := testkit.Must(l.image.dataAllocated()); took != 8<<20 {
		t.Errorf("the image takes %d bytes, want only its written extent", took)
	}
}

func TestDataWithTheChecksumOfZerosIsNotBlank(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 16<<20)
	l.finish()
	p := l.content[:grain]
	binary.LittleEndian.PutUint64(p, crc32.Castagnoli<<1|1) // the CRC's own polynomial
	if sums.BlockSum(p) != 0 {
		t.Fatal("the block's checksum is not 0")
	}
	for page := 1; page < 4; page++ {
		copy(l.content[page*index.PageSpan:], p)
	}
	testkit.Check(t, errors.Join(do(l.image, put(1, 0, p)), writeFastest(l.image, put(1, index.PageSpan, p))))
	testkit.Check(t, do(l.image, put(1, 2*index.PageSpan, p[:512])))
	testkit.Must(l.image.Fill(&block.Fill{Offset: 3 * index.PageSpan, Length: grain, Data: p}, nil))
	snapshot := takeLogged(t, l.image, volB)
	if n := changedBlocks(t, nil, snapshot); n != 4 {
		t.Errorf("%d blocks have data, want 4", n)
	}
	testkit.Check(t, l.change(0)) // the clone takes this block from the log
	clone := snapshotOf(t, snapshot)
	testkit.Check(t, clone.SetDescription(preallocatedDescription(clone.handle.ID)))
	if blank := clone.source().BlankIn(grid.Range{End: 4 * index.PageSpan}); len(blank) > 0 {
		t.Errorf("the clone is blank in %v", blank)
	}
}

func TestBlankRangesAreUnchangedOutsideAChain(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 32<<20)
	testkit.Check(t, l.disk.Close())
	config := l.mounted.config(Direct) // the lab's hooks hide the addresses
	config.Geometry = agedGeometry
	l.disk = l.mounted.open(config)
	defer l.disk.Close()
	l.image = openVerifying(t, l.disk, volA)
	plain := snapshotOf(t, l.image)
	l.finish()
	testkit.Check(t, l.change(0))
	now := takeLogged(t, l.image, volB)
	if n, first := changedBlocks(t, plain, now), changes(t, plain, now)[0]; n > sumsPerPage || first != block.Changed {
		t.Errorf("%d blocks changed, and the written one is %v", n, first)
	}
}

func TestPreallocationReservesChecksumPages(t *testing.T) {
	eachThickLab(t, 32<<20, func(t *testing.T, l *thickLab) {
		l.finish()
		s := l.image.source().Sums
		if got, need := testkit.Must(l.image.allocated(sums.FileName)), (s.Layout.Page(32<<20-1)+1)*index.PageSize; got < need {
			t.Errorf("%s takes %d bytes, want %d", sums.FileName, got, need)
		}
	})
}

func TestFillOfARelativeQueuesOnlyItsRange(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 136<<20)
	testkit.Check(t, l.change(0))
	l.finish()
	takeLogged(t, l.image, volB)
	for donor, id := range map[block.VolumeID]block.VolumeID{volA: volC, volB: volD} {
		testkit.Must(summedImage(t, l.disk, id, pieceSize).Fill(fillOf(0, l.content[:grain]), []block.VolumeID{donor}))
		l.onImage(func(op vfstest.Op) {
			if op.Offset >= agedGeometry.ExtentSize {
				t.Errorf("an extent that shares nothing is examined: %+v", op)
			}
		})
		if !l.step() {
			t.Error("the shared extent is not examined")
		}
		for l.step() {
		}
		l.onImage(func(vfstest.Op) {})
		l.finish()
	}
}

// A comparison opens a snapshot without a seal, and so without its checksum mode.
func TestDamagedBlocksAreNotTakenForZeros(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 8<<20)
	l.finish()
	testkit.Check(t, errors.Join(l.change(0), l.change(grain)))
	tamper(t, l.image, 0, vfs.AlignedBuffer(2*grain))
	testkit.Check(t, verdict(l.image, block.CondemnBlind, grain, 0))
	snapshot := takeLogged(t, l.image, volB)
	l.erase(block.OpZero, false, 0, grain) // the log gets the damaged block, and the base the checksum 0
	snapshot.snapshot().Verifies.Store(false)
	if got := changes(t, nil, snapshot)[:2]; got[0] != block.Changed || got[1] != block.Changed {
		t.Errorf("the damaged blocks are %v", got)
	}
}

func TestPreallocatedImageSharesBlocksOnlyWhileTheyArrive(t *testing.T) {
	l := newThickLab(t, "xfs", Direct, 8<<20)
	l.finish()
	copy(l.content, fill(7, 2*grain))
	testkit.Check(t, do(summedImage(t, l.disk, volB, pieceSize), put(1, 0, l.content[:2*grain])))
	sharedByAFill := func() int64 {
		testkit.Must(l.image.Fill(fillOf(0, l.content[:2*grain]), []block.VolumeID{volB}))
		return testkit.Must(l.image.source().Data.MapSpace(grid.Range{End: pieceSize})).Shared.Size()
	}
	resync, groups := sharedByAFill(), allGroups(l.image)
	testkit.Check(t, errors.Join(l.image.Settle(1, nil, groups), l.image.Arrive(1, groups)))
	if rebuild := sharedByAFill(); resync != 0 || rebuild != 2*grain {
		t.Errorf("a resync shares %d bytes, and a rebuild %d", resync, rebuild)
	}
	testkit.Check(t, l.image.Settle(1, groups, nil))
	l.finish()
}
