package plain

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume/volumetest"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const grain = grid.Grain

// keeper stands for snapshots that need the unsaved blocks. It keeps the first byte of each.
type keeper struct {
	SnapshotHooks // the tests call no other method
	image         *Image
	unsaved       grid.Ranges
	old           []byte
	failure       error
}

func (k *keeper) Saved(r grid.Range) bool               { return len(k.unsaved.Overlapping(r)) == 0 }
func (k *keeper) HasSnapshots() bool                    { return false }
func (k *keeper) PairingFor(index.Header) index.Pairing { return index.Pairing{} }
func (k *keeper) WithdrawTrust()                        {}
func (k *keeper) PreserveJudged([]block.Verdict) error  { return nil }

func (k *keeper) Save(c index.Change) error {
	if k.failure != nil {
		return k.failure
	}
	for off := range c.Ranges.Within(k.unsaved).Blocks {
		p := make([]byte, 1)
		if err := k.image.ReadRaw(p, off); err != nil {
			return err
		}
		k.old = append(k.old, p...)
	}
	k.unsaved = k.unsaved.Without(c.Ranges)
	return nil
}

// lab is an image with checksums that starts with "abc", on a buffered disk with the smallest cache.
type lab struct {
	*Image
	disk   *devicetest.Disk
	keeper keeper
}

func newLab(t *testing.T) *lab {
	t.Helper()
	d := devicetest.New(t)
	testkit.Check(t, volumetest.New(d).Create(volumetest.A, index.Link{}))
	l := openLab(t, d)
	testkit.Check(t, errors.Join(volumetest.Allocate(l.Handle), volumetest.Write(l, 0, "abc")))
	return l
}

func openLab(t *testing.T, d *devicetest.Disk) *lab {
	t.Helper()
	v, dir := volumetest.New(d).Open(volumetest.A)
	l := &lab{Image: testkit.Must(Open(v, dir, &Shared{Cache: sums.NewCache(new(sums.Budget))})), disk: d}
	l.keeper.image = l.Image
	l.Register(&l.keeper, volumetest.Idle{})
	testkit.Check(t, errors.Join(l.Resume(), l.SetChecksums(true)))
	return l
}

func (l *lab) expectCondition(t *testing.T, off int64, want block.Condition) {
	t.Helper()
	var found [1]block.Inspected
	if testkit.Check(t, l.Inspect(block.Inspection{Offset: off, Length: grain}, found[:], nil)); found[0].Condition != want {
		t.Errorf("the block at %d has condition %d, want %d", off, found[0].Condition, want)
	}
}

func TestSavePrecedesTheTransfer(t *testing.T) {
	l := newLab(t)
	l.keeper.unsaved, l.keeper.failure = grid.Ranges{{Off: grain, End: 3 * grain}}, block.ErrNoSpace
	if err := volumetest.Write(l, 0, "xy"); !errors.Is(err, block.ErrNoSpace) {
		t.Fatalf("a write without its save returns %v", err)
	}
	volumetest.Expect(t, l, "abc")
	l.keeper.failure = nil
	if testkit.Check(t, volumetest.Write(l, 0, "xy")); string(l.keeper.old) != "b" {
		t.Errorf("the snapshots have got %q", l.keeper.old)
	}
	volumetest.Expect(t, l, "xyc")
}

func TestWriteToMemoryDeclinesWhatMustWait(t *testing.T) {
	for name, c := range map[string]struct {
		off      int64
		letters  string
		accepted bool
	}{
		"dirty and saved": {0, "x", true},
		"unsaved":         {grain, "x", false},
		"no dirty bits":   {devicetest.Extent, "x", false},
		"zeros":           {0, " ", false},
	} {
		l := newLab(t)
		l.keeper.unsaved = grid.Ranges{grid.WholeBlocks(grain, grain)}
		w := &block.IO{Op: block.OpWrite, Offset: c.off, Length: grain, Data: volumetest.Blocks(c.letters)}
		testkit.Check(t, l.Reserve(w))
		operations := 0
		l.disk.Before = func(vfstest.Op) { operations++ }
		accepted, err := l.Execute(block.Transfer{IO: w, Wait: block.WaitForMemory})
		if err != nil || accepted != c.accepted || accepted != (operations > 0) || accepted != (l.Disk.Space.Held() == 0) {
			t.Errorf("%s: accepted: %t, %v, after %d file operations", name, accepted, err, operations)
		}
	}
}

func TestFailedTransferLeavesItsBlocksUncertain(t *testing.T) {
	l := newLab(t)
	testkit.Check(t, l.disk.Rules.Add("write head.img #1 enospc short=4096"))
	if err := volumetest.Write(l, 0, "xy"); !errors.Is(err, block.ErrNoSpace) || l.Disk.Err() != nil {
		t.Fatalf("the write returns %v, and the disk %v", err, l.Disk.Err())
	}
	for n, want := range []block.Condition{block.Suspect, block.Plausible, block.Good} {
		l.expectCondition(t, int64(n)*grain, want)
	}
}

func TestEndOfAVerdictIsDurableWithoutASync(t *testing.T) {
	l := newLab(t)
	testkit.Check(t, l.Resolve([]block.Verdict{{Kind: block.CondemnBlind}, {Kind: block.CondemnBlind, Offset: grain}}))
	testkit.Check(t, volumetest.Write(l, 0, "x"))
	after := openLab(t, l.disk.AfterPowerCut(t))
	volumetest.Expect(t, after, "x")
	after.expectCondition(t, grain, block.Condemned)
}

func TestDroppedVerdictIsNotDurable(t *testing.T) {
	l, verdicts := newLab(t), []block.Verdict{{Kind: block.CondemnBlind}}
	testkit.Must(l.amend(verdicts))
	testkit.Check(t, l.disk.Rules.Add("write head.sum #1 enospc"))
	for e := int64(1); e < block.ExtentsPerGroup; e++ { // more pages than the cache holds
		testkit.Check(t, volumetest.Write(l, e*devicetest.Extent, "a"))
	}
	if err := l.persist(verdicts); !errors.Is(err, block.ErrNoSpace) {
		t.Errorf("got %v, want ErrNoSpace", err)
	}
}
