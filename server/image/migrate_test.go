package image

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func groups(list ...block.GroupIndex) []block.GroupIndex { return list }

// unsettled checks which extent groups are unsettled, given the committed groups and the generation
// up to which groups migrated off the disk.
func unsettled(t *testing.T, i *Image, committed []block.GroupIndex, moved block.Generation, want ...block.GroupIndex) {
	t.Helper()
	got, strangers, err := i.Unsettled(committed, moved)
	testkit.Check(t, err)
	if len(strangers) > 0 || !slices.Equal(got, want) {
		t.Fatalf("unsettled %v, want %v; strangers %v", got, want, strangers)
	}
}

// H50: an incoming extent group does not count until it is settled, whatever happens to its
// records. Other groups are unaffected.
func TestH50ArrivingUntilSettled(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 64*extent)
	reopen := func() {
		t.Helper()
		testkit.Check(t, d.Close())
		d = openDisk(t, m)
		i = getImage(t, d, volA)
	}
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, i.Arrive(1, groups(1, 3)))
	unsettled(t, i, groups(0), 0, 1, 3)
	testkit.Check(t, do(i, put(2, 16*extent, fill(2, 4096))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(2, true))
	unsettled(t, i, groups(0), 0, 1, 3)
	reopen()
	unsettled(t, i, groups(0), 0, 1, 3)
	scribble(t, m, headerSize+16*slotSize) // extent 16, page A
	reopen()
	unsettled(t, i, groups(0, 1), 0, 1, 3) // also if it was committed
	testkit.Check(t, i.Seal(2, 0))
	testkit.Check(t, i.Grow(65*extent))
	testkit.Check(t, i.Restore(2, groups(1)))
	want(t, i.Allocate(2, groups(1)), block.ErrPrecondition)
	want(t, i.Settle(1, groups(1), nil), block.ErrStale)
	want(t, i.Settle(2, groups(1), groups(3, 1)), block.ErrInvalid)
	unsettled(t, i, groups(0), 0, 1, 3)
	for range 2 {
		testkit.Check(t, i.Settle(2, groups(1), groups(3)))
		unsettled(t, i, groups(0, 1), 0)
		reopen()
		unsettled(t, i, groups(0, 1), 0)
	}
	isAll(t, get(t, i, 0, 4096), 1)
	isAll(t, get(t, i, 16*extent, 4096), 2)
	if lost := i.Lost(groups(0, 1, 3)); len(lost) != block.ExtentsPerGroup || lost[0] != 48 {
		t.Errorf("lost: %v", lost)
	}
	want(t, i.Arrive(2, groups(1)), block.ErrPrecondition) // it is this disk's
	testkit.Check(t, i.Allocate(2, groups(3)))
}

// H49: an extent group migrates off a disk and back. Neither its old bytes nor those of a failed
// attempt reappear.
func TestH49RunComesBack(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 16*extent)
	empty, err := i.allAllocated()
	testkit.Check(t, err)
	old := func(n int) {
		t.Helper()
		testkit.Check(t, do(i, put(n, 5*extent, fill(0xee, extent))))
		testkit.Check(t, i.Sync())
	}
	old(1)
	unsettled(t, i, nil, 1, 0) // it was moved away while the disk was elsewhere
	if _, strangers, err := i.Unsettled(nil, 0); err != nil || !slices.Equal(strangers, []block.ExtentIndex{5}) {
		t.Errorf("strangers: %v, %v", strangers, err)
	}
	want(t, i.Arrive(1, groups(0)), block.ErrPrecondition)
	testkit.Check(t, i.Settle(1, nil, groups(0)))
	if now, err := i.allAllocated(); err != nil || now > empty+groupSize {
		t.Errorf("%d bytes are allocated, %d before it was written, %v", now, empty, err)
	}
	want(t, i.ReadAt(make([]byte, 512), 5*extent), block.ErrCorrupt)
	for range 2 {
		testkit.Check(t, i.Arrive(1, groups(0)))
		isAll(t, get(t, i, 5*extent, extent), 0)
		old(2)
		d = openDisk(t, m.Crash(0))
		i = getImage(t, d, volA)
		unsettled(t, i, nil, 0, 0)
	}
}

// Removing a migrated extent group does not block writes to other groups, including first writes.
func TestRemovalHoldsUpNobody(t *testing.T) {
	var i *Image
	hold, held := make(chan struct{}), make(chan struct{})
	armed := false
	fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if armed && op.Kind == "sync" && op.Name == datafile.FileName {
			armed = false
			close(held)
			<-hold
		}
		return nil
	})
	i = newImage(t, openDisk(t, fs), volA, 64*extent)
	testkit.Check(t, i.Allocate(1, groups(1)))
	testkit.Check(t, do(i, put(1, 16*extent, fill(1, 4096))))
	armed = true
	settled := make(chan error, 1)
	go func() { settled <- i.Settle(1, nil, groups(1)) }()
	select {
	case <-held:
	case err := <-settled:
		t.Fatalf("settled without a sync: %v", err)
	}
	testkit.Check(t, do(i, put(2, 0, fill(2, 4096))))
	close(hold)
	testkit.Check(t, <-settled)
	isAll(t, get(t, i, 0, 4096), 2)
}

// An in-flight write completes before its migrated extent group is removed, so it cannot reach a
// later allocation.
func TestRemovalWaitsForWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hold, held := make(chan struct{}), make(chan struct{})
		armed := false
		fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if armed && op.Kind == "write" && op.Name == datafile.FileName {
				armed = false
				close(held)
				<-hold
			}
			return nil
		})
		d := openDisk(t, fs)
		i := newImage(t, d, volA, 16*extent)
		testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
		armed = true
		wrote, settled := make(chan error, 1), make(chan error, 1)
		go func() { wrote <- do(i, put(2, 0, fill(2, 4096))) }()
		<-held
		go func() { settled <- i.Settle(1, nil, groups(0)) }()
		synctest.Wait()
		if len(settled) > 0 {
			t.Error("settled under a running write")
		}
		want(t, do(i, put(3, 0, fill(3, 4096))), block.ErrPrecondition)
		close(hold)
		testkit.Check(t, <-wrote)
		testkit.Check(t, <-settled)
		if at, err := i.source().Data.Raw.SeekData(0); err == nil {
			t.Errorf("there is data at %d", at)
		}
		testkit.Check(t, d.Close())
	})
}
