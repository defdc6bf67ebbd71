package chain

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const labPage = 2 * BlockSize

func pageAt(n int64) Range { return Range{Off: n * labPage, End: (n + 1) * labPage} }

// write saves for concurrent writes, as far as an image would. It returns the number of batches.
func (l *saveLab) write(ranges ...Range) int {
	l.t.Helper()
	var changes []Change
	for _, r := range ranges {
		if !l.Saved(r) {
			changes = append(changes, writeOf(r))
		}
	}
	before := l.saves.Load()
	testkit.Check(l.t, l.Save(l.base, changes...))
	return int(l.saves.Load() - before)
}

func writeOf(r Range) Change {
	return Change{Ranges: Ranges{r}, Off: r.Off, Data: make([]byte, r.Len()), MayStream: true}
}

// recorded returns the blocks of which the newest layer has a record.
func (l *saveLab) recorded() Ranges {
	return testkit.Must(l.current().target().records(Ranges{wholeVolume})).ranges()
}

// streamLab has written a stream whose next page is the first to save ahead, as far as window.
func streamLab(t *testing.T) (l *saveLab, next, window Range) {
	l = newSaveLab(t)
	for n := range int64(streamBatches - 1) {
		l.write(pageAt(n))
	}
	next, l.ops = pageAt(streamBatches-1), nil
	return l, next, Range{Off: next.End, End: 2 * next.End}
}

func TestSaveOfALogTakesOneBatchPerMiB(t *testing.T) {
	const far = 1 << 30
	for name, c := range map[string]struct {
		logs, rewritten int64
		scattered       int64 // writes after each save of the log
	}{
		"alone":                   {logs: 1},
		"rewriting its last page": {logs: 1, rewritten: labPage},
		"among scattered writes":  {logs: 1, scattered: maxCandidates - 1},
		"beside others":           {logs: maxStreams},
	} {
		for _, mib := range []int64{2, 20} {
			l, batches, others := newSaveLab(t), int64(0), int64(0)
			for n := range mib << 20 / labPage {
				for log := range c.logs {
					r := pageAt(n)
					r.Off = max(0, r.Off-c.rewritten)
					if l.write(r.Shift(log*far)) == 0 {
						continue
					}
					var noise []Range
					for batches++; int64(len(noise)) < c.scattered; others++ {
						noise = append(noise, blockAt(far+2*others*BlockSize))
					}
					l.write(noise...)
				}
			}
			const ramp = streamBatches + 2
			if batches != c.logs*(ramp+mib) || l.recorded().Size() != c.logs*mib<<20+others*BlockSize {
				t.Errorf("%s: %d MiB took %d batches, which saved %d bytes", name, mib, batches, l.recorded().Size())
			}
			if _, written := l.count("write", ".log"); others == 0 && written > (c.logs*mib+1)<<20*9/8+c.logs*block.MaxFill {
				t.Errorf("%s: %d MiB wrote %d bytes to the log", name, mib, written)
			}
			l.checkSaved(Range{Off: 0, End: 2 << 20})
		}
	}
}

func TestSaveOfScatteredWritesTakesNothingElse(t *testing.T) {
	for _, count := range []int{60, 600} {
		t.Run(fmt.Sprint("seed and writes ", count), func(t *testing.T) {
			l, random := newSaveLab(t), rand.New(rand.NewPCG(uint64(count), 0))
			var written Ranges
			version, growths := l.version, 0
			for _, n := range random.Perm(count) { // every page in the end
				log := &l.Layers()[0].log
				end := log.written
				if l.write(pageAt(int64(n))); log.written > end {
					growths++
				}
				if written = written.Union(Ranges{pageAt(int64(n))}); !slices.Equal(l.recorded(), written) {
					t.Fatalf("it has also saved %v", l.recorded().Without(written))
				}
			}
			// Both make the file system commit its journal.
			if checkpoints := int(l.version - version); checkpoints > 1+count/200 || growths > 2+count/100 {
				t.Errorf("%d checkpoints, and the log has grown %d times", checkpoints, growths)
			}
		})
	}
}

func TestSaveAheadIsBoundedByItsStream(t *testing.T) {
	l := newSaveLab(t)
	for n := range int64(3 * aheadUnit / labPage) {
		l.write(pageAt(n))
		end, saved := pageAt(n).End, l.recorded().Size()
		if saved > 2*end || (saved-1)/aheadUnit != (end-1)/aheadUnit || n < streamBatches-1 && saved != end {
			t.Fatalf("a stream of %d bytes has saved %d", end, saved)
		}
	}
}

func TestSaveFindsNoStream(t *testing.T) {
	for name, save := range map[string]func(l *saveLab, next Range){
		"in a trim":   func(l *saveLab, next Range) { testkit.Check(t, l.save(next)) },
		"after a gap": func(l *saveLab, next Range) { l.write(next.Shift(BlockSize)) },
		"after too many others": func(l *saveLab, next Range) {
			for n := range int64(maxCandidates) {
				l.write(pageAt(1000 + 2*n))
			}
			l.write(next)
		},
		"after a snapshot": func(l *saveLab, next Range) {
			l.Append(block.VolumeID{}, nil)
			l.write(next)
		},
	} {
		l, next, window := streamLab(t)
		if save(l, next); l.Saved(blockAt(window.Off + BlockSize)) {
			t.Errorf("%s: it has saved ahead", name)
		}
	}
	l := newSaveLab(t)
	var together []Range
	for n := range int64(2 * streamBatches) {
		together = append(together, pageAt(n))
	}
	if l.write(together...); l.recorded().Size() != 2*streamBatches*labPage {
		t.Errorf("one batch has saved %v", l.recorded())
	}
	var s streams
	s.note(pageAt(0), 5)
	if s.note(pageAt(1), 5); s.candidates[0].batches != 1 {
		t.Errorf("two writes of a later batch count as %+v", s.candidates)
	}
}

// roomDevice has some free space, and may refuse all credit.
type roomDevice struct {
	Device
	available int64
	room      error
}

func (d roomDevice) Available() int64 { return d.available }

func (d roomDevice) Room(size int64) error {
	if size == 0 {
		return nil
	}
	return d.room
}

func TestSaveAheadIsOptional(t *testing.T) {
	_, next, window := streamLab(t)
	second := blockAt(window.Off + BlockSize)
	failLong := func(kind string, err error) vfstest.Hook {
		return func(op vfstest.Op) error {
			if op.Kind == kind && op.Length > labPage {
				return err
			}
			return nil
		}
	}
	for name, c := range map[string]struct {
		prepare func(*saveLab)
		ahead   Ranges
	}{
		"room":               {func(l *saveLab) { l.dir.Device = roomDevice{l.dir.Device, ampleRoom, nil} }, Ranges{window}},
		"little room":        {func(l *saveLab) { l.dir.Device = roomDevice{l.dir.Device, ampleRoom - 1, nil} }, nil},
		"no credit":          {func(l *saveLab) { l.dir.Device = roomDevice{l.dir.Device, ampleRoom, block.ErrNoSpace} }, nil},
		"a failed read":      {func(l *saveLab) { l.hook = failLong("read", block.ErrIO) }, nil},
		"a quota":            {func(l *saveLab) { l.hook = failLong("write", block.ErrNoSpace) }, nil},
		"a bad block":        {func(l *saveLab) { l.base.corrupt = Ranges{second} }, Ranges{window}.Without(Ranges{second})},
		"zeros":              {func(l *saveLab) { l.base.zeros = Ranges{{Off: next.Off, End: window.End}} }, Ranges{window}},
		"one block of zeros": {func(l *saveLab) { l.base.zeros = Ranges{second} }, Ranges{window}},
		"a saved block": {func(l *saveLab) {
			testkit.Check(t, l.save(second))
			l.base.hook = func(op vfstest.Op) error { // it has changed since
				if op.Offset <= second.Off && second.Off < op.Offset+op.Length {
					t.Error("a block was saved twice")
				}
				return nil
			}
		}, Ranges{window}},
	} {
		t.Run(name, func(t *testing.T) {
			l, _, _ := streamLab(t)
			c.prepare(l)
			version := l.version
			if l.write(next) != 1 || l.version != version {
				t.Error("the write has taken more than one batch")
			}
			if trims, _ := l.count("truncate", ".log"); (trims > 0) != (name == "a quota") {
				t.Errorf("the log was cut back %d times", trims)
			}
			expected := Ranges{{Off: 0, End: next.End}}.Union(c.ahead)
			if released := l.checkReleased(Range{Off: 0, End: aheadUnit}); !slices.Equal(released, expected) {
				t.Errorf("it has released %v, want %v", released, expected)
			}
		})
	}
}

func TestSaveAheadTakesWhatFits(t *testing.T) {
	const start = aheadUnit + labPage // the rest of this MiB needs two pages of the journal
	for name, c := range map[string]struct {
		pages  int // that the journal has left
		beside []Range
		blocks int64 // saved from the MiB's start
	}{
		"all":               {2, nil, aheadUnit / BlockSize},
		"into the journal":  {1, nil, entriesPerPage},
		"in two parts":      {1, []Range{blockAt(start + labPage)}, entriesPerPage},
		"into the batch":    {8, []Range{{Off: 2 * labExtent, End: 2*labExtent + batchBytes - 3*labPage}}, 6},
		"beside its blocks": {2, []Range{blockAt(start + labPage)}, aheadUnit / BlockSize},
	} {
		l := newSaveLab(t)
		for n := range int64(aheadUnit / labPage) {
			l.write(pageAt(n))
		}
		target := l.Layers()[0]
		target.journal.pages = target.journal.used + c.pages
		version, end, before := l.version, target.log.end, l.recorded().Size()
		l.write(append(c.beside, Range{Off: aheadUnit, End: start})...)
		saved := l.recorded().Within(Ranges{{Off: aheadUnit, End: labExtent}}).Size()
		if saved != c.blocks*BlockSize || l.version != version || target.log.end-end != l.recorded().Size()-before {
			t.Errorf("%s: %d blocks took %d checkpoints and %d bytes", name, saved/BlockSize, l.version-version, target.log.end-end)
		}
	}
}

// A failed write or sync fails the save, and releases nothing.
func TestSaveAheadReleasesOnlyDurableBlocks(t *testing.T) {
	clean, next, window := streamLab(t)
	clean.write(next)
	for at, failed := range clean.ops {
		if failed.Kind == "read" || failed.Posted {
			continue
		}
		l, _, _ := streamLab(t)
		l.hook = func(vfstest.Op) error {
			if l.checkReleased(next, window); len(l.ops) == at+1 {
				return block.ErrIO
			}
			return nil
		}
		if err := l.Save(l.base, writeOf(next)); !errors.Is(err, block.ErrIO) || len(l.checkReleased(next, window)) > 0 {
			t.Errorf("after a failure of %+v: %v", failed, err)
		}
	}
}

func TestSaveStartsALogForManyBatches(t *testing.T) {
	quota := func(op vfstest.Op) error {
		if op.Kind == "write" && op.Length > block.MaxFill/2 {
			return block.ErrNoSpace
		}
		return nil
	}
	for name, c := range map[string]struct {
		prepare func(*saveLab)
		pages   int
	}{
		"room":         {func(l *saveLab) { l.dir.Device = roomDevice{l.dir.Device, ampleRoom, nil} }, firstJournal},
		"little room":  {func(l *saveLab) { l.dir.Device = roomDevice{l.dir.Device, ampleRoom - 1, nil} }, minJournal},
		"a quota":      {func(l *saveLab) { l.hook = quota }, minJournal},
		"after a trim": {func(l *saveLab) { testkit.Check(t, l.save(pageAt(9))) }, minJournal},
		"after a rest": {func(l *saveLab) {
			l.write(pageAt(9))
			testkit.Check(t, l.Rest(l.base))
		}, minJournal},
	} {
		l := newSaveLab(t)
		c.prepare(l)
		l.write(pageAt(0))
		target := l.Layers()[0]
		if hasZeros := target.log.written > target.log.end; target.journal.pages != c.pages || hasZeros != (c.pages == firstJournal) {
			t.Errorf("%s: the journal has %d pages, and zeros follow: %v", name, target.journal.pages, hasZeros)
		}
		l.checkSaved(pageAt(0))
	}
}

func TestSaveReportsAFailureToStartItsLog(t *testing.T) {
	l := newSaveLab(t)
	l.hook = func(op vfstest.Op) error {
		if op.Kind != "write" {
			return nil
		}
		l.hook = noFaults
		return block.ErrIO
	}
	if err := l.Save(l.base, writeOf(pageAt(0))); !errors.Is(err, block.ErrIO) {
		t.Fatalf("got %v", err)
	}
}

func TestSaveBehindAStreamIsNoPartOfIt(t *testing.T) {
	l := newSaveLab(t)
	for n := range int64(streamBatches - 1) {
		l.write(pageAt(1000 + n))
	}
	l.write(pageAt(0))
	if l.write(pageAt(1000 + streamBatches - 1)); l.Saved(pageAt(1)) || !l.Saved(pageAt(1000+streamBatches)) {
		t.Fatalf("it has saved %v", l.recorded())
	}
}

// conditionBase finds all blocks in one condition.
type conditionBase struct {
	labBase
	condition block.Condition
}

func (b conditionBase) Read(parts []Blocks) error {
	err := b.labBase.Read(parts)
	for _, part := range parts {
		for n := range part.Found {
			part.Found[n].Condition = b.condition
		}
	}
	return err
}

func TestSaveAheadLeavesBlocksThatAwaitAVerdict(t *testing.T) {
	for condition := range block.Unreadable + 1 {
		l, next, window := streamLab(t)
		testkit.Check(t, l.Save(conditionBase{l.base, condition}, writeOf(next)))
		if saved := l.Saved(window); saved != (condition == block.Good || condition == block.Unchecked) {
			t.Errorf("blocks that are %v: saved ahead: %t", condition, saved)
		}
	}
}

// Each write with a stride begins where the previous save ahead has ended.
func TestSaveAheadEndsWithAStride(t *testing.T) {
	for _, stride := range []int64{4 * BlockSize, 64 << 10, aheadUnit} {
		for _, mib := range []int64{2, 20} {
			l, written := newSaveLab(t), int64(aheadUnit)
			for n := range int64(aheadUnit / labPage) {
				l.write(pageAt(n))
			}
			for off := int64(aheadUnit); off < (1+mib)<<20; off, written = off+stride, written+BlockSize {
				l.write(blockAt(off))
			}
			if inVain := l.recorded().Size() - written; inVain >= aheadUnit {
				t.Errorf("stride %d in %d MiB: %d bytes were saved in vain", stride, mib, inVain)
			}
		}
	}
}

func TestSaveAheadToleratesSomeSkippedBlocks(t *testing.T) {
	for written, continues := range map[int64]bool{4: true, 3: false} {
		l, next, window := streamLab(t)
		l.write(next)
		l.write(Range{Off: window.Off, End: window.Off + written*labPage})
		if l.write(blockAt(window.End)); l.Saved(blockAt(window.End+BlockSize)) != continues {
			t.Errorf("%d of 8 pages were written: the stream continues: %t", written, !continues)
		}
	}
}
