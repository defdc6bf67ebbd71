package chain

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// mixedLab returns a lab and ranges to save: data, a long hole and a short one. The lab has made some
// small saves, after which the next one creates the journal, uses it, or writes zeros ahead.
func mixedLab(t *testing.T, earlier int64) (*saveLab, []Range) {
	l := newSaveLab(t, blockRange(10, 30), blockRange(40, 44))
	for n := range earlier {
		testkit.Check(t, l.save(blockRange(100+n, 101+n)))
	}
	return l, []Range{blockRange(0, 2), blockRange(8, 28), blockRange(41, 42), blockRange(50, 51)}
}

func TestSaveReleasesOnlyDurableBlocks(t *testing.T) {
	for earlier := range int64(smallInARow) {
		l, ranges := mixedLab(t, earlier)
		l.hook = func(op vfstest.Op) error {
			if op.Kind == "write" || strings.Contains(op.Kind, "sync") {
				l.checkReleased(blockRange(0, 110))
			}
			return nil
		}
		testkit.Check(t, l.save(ranges...))
		l.checkSaved(ranges...)
		if !slices.ContainsFunc(l.ops, func(op vfstest.Op) bool { return op.Posted }) {
			t.Fatal("the log was not written asynchronously")
		}
	}
}

func TestSaveOfAKilledProcessIsMadeDurable(t *testing.T) {
	l, ranges := mixedLab(t, 1)
	l.hook = func(op vfstest.Op) error {
		if op.Kind == "datasync" {
			l.mem.Kill()
		}
		return nil
	}
	if l.save(ranges...) == nil {
		t.Fatal("the save has outlived its process")
	}
	l.Chain = l.reopen(l.mem)
	testkit.Check(t, l.save(ranges...))
	l.checkSaved(ranges...)
}

func TestSaveReportsEachFailedOperation(t *testing.T) {
	for _, earlier := range []int64{0, smallInARow - 1} {
		clean, ranges := mixedLab(t, earlier)
		testkit.Check(t, clean.save(ranges...))
		for at, failed := range clean.ops {
			t.Run(fmt.Sprint(earlier, " ", at, " ", failed.Kind, " ", failed.Name), func(t *testing.T) {
				l, _ := mixedLab(t, earlier)
				l.hook = func(op vfstest.Op) error {
					if len(l.ops) == at+1 || failed.Posted && op.Kind == "write" && op.Offset == failed.Offset && len(l.ops) > at {
						return block.ErrIO // for a posted write, also its retry
					}
					return nil
				}
				if err := l.save(ranges...); !errors.Is(err, block.ErrIO) {
					t.Fatalf("got %v", err)
				}
				l.checkReleased(blockRange(0, 110))
				l.hook = noFaults
				testkit.Check(t, l.save(ranges...))
				l.checkSaved(ranges...)
			})
		}
	}
}

// failing returns a hook that fails one kind of operation.
func failing(kind string, err error) vfstest.Hook {
	return func(op vfstest.Op) error {
		if op.Kind == kind {
			return err
		}
		return nil
	}
}

func TestSaveFailsWithoutItsBitmapOrItsFirstBatch(t *testing.T) {
	l := newSaveLab(t, blockRange(extentBlocks, 2*extentBlocks))
	l.hook = failing("read", block.ErrIO)
	if err := l.save(blockRange(0, 2*extentBlocks)); !errors.Is(err, block.ErrIO) {
		t.Fatalf("a long change whose first batch has failed: %v", err)
	}
	l = newSaveLab(t)
	l.editedAll = true // loading a bitmap needs a checkpoint
	l.changes.Add(1)
	l.hook = failing("write", block.ErrNoSpace)
	if err := l.save(blockAt(0)); !errors.Is(err, block.ErrNoSpace) {
		t.Fatalf("a change whose bitmap cannot be loaded: %v", err)
	}
}

func TestSaveThatFailsFreesItsSlots(t *testing.T) {
	l, _ := mixedLab(t, 1)
	testkit.Check(t, l.Commit(l.base))
	log := &l.Layers()[0].log
	slots := blockRange(0, 2).Shift(log.end)
	l.hook = func(op vfstest.Op) error {
		if op.Kind == "write" && op.Offset < slots.Off { // the journal
			return block.ErrNoSpace
		}
		return nil
	}
	if err := l.save(blockRange(0, 2)); !errors.Is(err, block.ErrNoSpace) {
		t.Fatal(err)
	}
	l.hook = noFaults
	testkit.Check(t, l.Commit(l.base))
	l.checkSaved(blockRange(100, 101))
	if f := testkit.Must(l.dir.open(log.name, l.dir.LogFlags)); testkit.Must(f.Mapped(slots.Off, BlockSize)) {
		t.Fatal("the blocks of the failed batch are still allocated")
	}
}

// The caller of a failed change reuses its memory at once, while the batch goes on for the others.
func TestSaveDropsAFailedChangeFromItsBatch(t *testing.T) {
	for _, others := range [][]Change{nil, {{Ranges: Ranges{blockAt(0)}}}} {
		l := newSaveLab(t)
		l.hook = failing("seek", block.ErrIO)
		failed := Change{Ranges: Ranges{blockRange(2, 3), blockRange(4, 5), blockRange(10, 40)}}
		err := l.Save(l.base, append(others, failed)...)
		if released := l.checkReleased(blockRange(0, 40)); err == nil || len(released) != len(others) {
			t.Fatalf("released %v: %v", released, err)
		}
	}
}

func TestSaveBatches(t *testing.T) {
	const probed = probeFrom / BlockSize
	steps := func(count int64) (set Ranges) {
		for n := range count {
			set.Add(blockRange(0, probed).Shift((1 + n) * labExtent))
		}
		return set
	}
	for name, c := range map[string]struct {
		holes   Ranges
		changes []Ranges
		batches uint64
		read    int64 // blocks
	}{
		"nothing":             {nil, []Ranges{nil}, 0, 0},
		"a saved block":       {nil, []Ranges{{blockAt(0)}}, 0, 0},
		"several changes":     {nil, []Ranges{{blockRange(0, 3)}, {blockRange(5, 6), blockRange(8, 9)}}, 1, 4},
		"a full batch":        {nil, []Ranges{{blockRange(1, 1025)}}, 1, 1024},
		"one more block":      {nil, []Ranges{{blockRange(1, 1026)}}, 2, 1025},
		"one more change":     {nil, []Ranges{{blockRange(1, 1025)}, {blockRange(2000, 2001)}}, 2, 1025},
		"the most steps":      {steps(batchSteps), []Ranges{steps(batchSteps)}, 1, 0},
		"one more step":       {steps(batchSteps + 1), []Ranges{steps(batchSteps + 1)}, 2, 0},
		"more than a journal": {steps(900), []Ranges{steps(900), {blockRange(1, 1001)}}, 1, 1000},
		"a short hole":        {Ranges{blockRange(1, 99)}, []Ranges{{blockRange(1, probed)}}, 1, probed - 1},
		"many saved blocks":   {nil, []Ranges{append(slices.Repeat(Ranges{blockAt(0)}, batchSteps), blockRange(1, 2))}, 1, 1},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSaveLab(t, c.holes...)
			testkit.Check(t, l.save(blockAt(0)))
			var changes []Change
			for _, set := range c.changes {
				changes = append(changes, Change{Ranges: set})
			}
			l.ops, l.advances = nil, 0
			testkit.Check(t, l.Save(l.base, changes...))
			reads, read := l.count("read", baseName)
			if batches := l.saves.Load() - 1; batches != c.batches || read != c.read*BlockSize || int64(reads) > c.read || uint64(l.advances) < batches {
				t.Errorf("%d batches, %d reads of %d bytes, %d reports of progress", batches, reads, read, l.advances)
			}
			for _, set := range c.changes {
				l.checkSaved(set[max(0, len(set)-2):]...)
			}
		})
	}
}

func TestSaveOfALongChangeTakesTurns(t *testing.T) {
	l, short := newSaveLab(t), blockAt(9*labExtent)
	testkit.Check(t, l.save(Range{Off: 0, End: 2 * batchBytes}, short))
	probes, _ := l.count("seek", baseName)
	reads := slices.DeleteFunc(l.ops, func(op vfstest.Op) bool { return op.Kind != "read" || op.Name != baseName })
	if reads[1].Offset != short.Off || l.advances != 3 || probes != 2 {
		t.Fatalf("%d turns with %d probes have read %+v", l.advances, probes, reads)
	}
}

func TestSavesInARowOverwriteZeros(t *testing.T) {
	l, _ := mixedLab(t, smallInARow)
	if log := &l.Layers()[0].log; log.written < log.end+minAhead {
		t.Fatalf("the log ends at %d, and its zeros at %d", log.end, log.written)
	}
}

func TestSavesOfLargeBatchesWriteNoZeros(t *testing.T) {
	l := newSaveLab(t)
	for n := range int64(smallInARow) {
		testkit.Check(t, l.save(Range{Off: 0, End: 2 * smallBatch}.Shift(n*2*smallBatch)))
	}
	if log := &l.Layers()[0].log; log.written > log.end {
		t.Fatalf("the log ends at %d, and its zeros at %d", log.end, log.written)
	}
}

// Callers that arrive during a batch share the next one. One whose blocks the first batch has saved
// does not wait for the second.
func TestSavesOfConcurrentCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := mixedLab(t, 1)
		syncs, results := make(chan error), make(chan error, 4)
		l.hook = func(op vfstest.Op) error {
			if op.Kind == "datasync" {
				return <-syncs
			}
			return nil
		}
		for _, n := range []int64{0, 1, 2, 0} {
			go func() { results <- l.Save(l.base, Change{Ranges: Ranges{blockRange(n, n+1)}}) }()
			synctest.Wait()
		}
		for _, outcome := range []error{nil, block.ErrIO} {
			if synctest.Wait(); len(results) > 0 {
				t.Fatal("a caller has returned before the sync")
			}
			syncs <- outcome
			for range 2 {
				if err := <-results; !errors.Is(err, outcome) {
					t.Fatalf("got %v, want %v", err, outcome)
				}
			}
		}
	})
}

func TestSaveDuringAReadOfTheSnapshot(t *testing.T) {
	l := newSaveLab(t)
	var kinds []Kind
	testkit.Check(t, l.Layers()[0].View(Ranges{blockAt(0)}, func(found []Piece) error {
		kinds = append(kinds, found[0].Kind)
		return l.save(blockAt(0))
	}))
	if !slices.Equal(kinds, []Kind{Inherited, Stored}) {
		t.Fatalf("the reader saw the kinds %v, and keeps what the base had after the save", kinds)
	}
}

func TestSaveWidensAHole(t *testing.T) {
	const fill = block.MaxFill / BlockSize
	const at = fill + 10
	for name, c := range map[string]struct {
		holes         Ranges
		before, added Range
		probes        int
	}{
		"none":                  {nil, Range{}, blockRange(at, at+1), 3},
		"the extent":            {Ranges{blockRange(0, 2*extentBlocks)}, Range{}, blockRange(0, extentBlocks), 1},
		"from an aligned block": {Ranges{blockRange(0, 1), blockRange(2, at+5)}, Range{}, blockRange(fill, at+5), 2},
		"from the block":        {Ranges{blockRange(at-1, at+5)}, Range{}, blockRange(at, at+5), 3},
		"up to the block":       {Ranges{blockRange(0, at+1)}, Range{}, blockRange(0, at+1), 1},
		// The holes below stem from trims, whose blocks have been saved.
		"up to a saved block": {Ranges{blockRange(0, at+5)}, blockRange(at+1, at+2), blockRange(0, at+1), 1},
		"after a saved block": {Ranges{blockRange(0, at+5)}, blockRange(at-2, at-1), blockRange(at, at+5), 1},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSaveLab(t)
			testkit.Check(t, l.save(c.before))
			if probes, _ := l.count("seek", baseName); probes > 0 {
				t.Error("it has searched for a hole around data")
			}
			l.base.holes, l.base.zeros = c.holes, Ranges{blockRange(at, at+1)}
			testkit.Check(t, l.save(blockRange(at, at+1)))
			probes, _ := l.count("seek", baseName)
			var before Ranges
			before.Add(c.before)
			l.base.holes = c.holes.Without(before)
			if added := l.checkReleased(blockRange(0, extentBlocks+1)).Without(before); !slices.Equal(added, Ranges{c.added}) || probes != c.probes {
				t.Errorf("%d probes have released %v", probes, added)
			}
		})
	}
}

func TestSaveWidensAHoleWithinItsExtent(t *testing.T) {
	const extent = block.MaxFill / 4
	const at = extent/BlockSize + 10
	l := newSaveLab(t, blockRange(at, at+5))
	l.dir.ExtentSize = extent
	testkit.Check(t, l.save(blockRange(at, at+1)))
	if slices.ContainsFunc(l.ops, func(op vfstest.Op) bool { return op.Kind == "seek" && op.Offset < extent }) {
		t.Errorf("it has searched another extent: %+v", l.ops)
	}
	if !l.Saved(blockRange(at, at+5)) {
		t.Error("the hole is not saved")
	}
}

func TestSaveOfEmptyExtentsIsCheap(t *testing.T) {
	l := newSaveLab(t, wholeVolume)
	for n := range int64(smallInARow + 1) {
		testkit.Check(t, l.save(l.extentAt(n*labExtent)))
		probes, _ := l.count("seek", baseName)
		if _, written := l.count("write", ""); probes != 1 || n > 0 && written != pairSize || l.bitmaps[n*labExtent] != nil {
			t.Fatalf("extent %d took %d probes and %d bytes of writes, or keeps its bitmap", n, probes, written)
		}
	}
}

func TestSaveLimitsTheRecordsInMemory(t *testing.T) {
	for buffered, checkpoints := range map[int]uint64{maxBuffered: 0, maxBuffered + 1: 1} {
		l, _ := mixedLab(t, 1)
		before := l.version
		l.buffered = buffered
		if testkit.Check(t, l.save(blockAt(0))); l.version-before != checkpoints {
			t.Errorf("%d records caused %d checkpoints", buffered, l.version-before)
		}
	}
}

// Loading a bitmap may evict another one of the same batch.
func TestSaveOutlivesItsBitmap(t *testing.T) {
	l, ranges := mixedLab(t, 1)
	l.hook = func(op vfstest.Op) error {
		if op.Kind == "read" && op.Name == baseName {
			l.forget(blockAt(0))
		}
		return nil
	}
	testkit.Check(t, l.save(ranges...))
	l.hook = noFaults
	testkit.Check(t, l.save(blockAt(0))) // loads the bitmap again
	l.checkSaved(ranges...)
}

func TestSaveRepairsABlockOnlyWithItsExpectedContent(t *testing.T) {
	r := blockRange(1, 2)
	right := labBase{}.content(r.Off)
	for name, c := range map[string]struct {
		corrupt Ranges
		off     int64
		data    []byte
		after   block.Condition
	}{
		"the right content":       {Ranges{r}, r.Off, right, block.Good},
		"within a longer write":   {Ranges{r}, r.Off - 512, slices.Concat(make([]byte, 512), right, right), block.Good},
		"other content":           {Ranges{r}, r.Off, labBase{}.content(0), block.Corrupt},
		"only its start":          {Ranges{r}, r.Off, right[:512], block.Corrupt},
		"only its end":            {Ranges{r}, r.Off + 512, right[512:], block.Corrupt},
		"zeros over a good block": {nil, r.Off, make([]byte, BlockSize), block.Good},
	} {
		l := newSaveLab(t)
		l.base.corrupt = c.corrupt
		testkit.Check(t, l.Save(l.base, Change{Ranges: Ranges{r}, Off: c.off, Data: c.data}))
		b, free := NewBlocks(r)
		testkit.Check(t, l.Layers()[0].Read(NoBase{}, b, Ranges{r}))
		if c.after == block.Corrupt {
			b.Data[100]-- // undoes the base's damage
		}
		if b.Found[0].Condition != c.after || !bytes.Equal(b.Data, right) {
			t.Errorf("%s: the snapshot has %+v", name, b.Found[0])
		}
		free()
	}
}
