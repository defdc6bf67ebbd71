package leader

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRestoreKeepsTheSpaceOfItsCheck(t *testing.T) {
	c := newReclaimCase(t)
	admits := func(s space.Standing) bool {
		return c.Space.Current(c.Fleet.View()).Admit(c.volume(5), c.need(30), s) == nil
	}
	for _, i := range []int{4, 6} {
		testkit.Check(t, c.Space.Check(c.Fleet.View(), c.volume(i), Restore{Writes: space.Writes{0: 30 * percent}}, space.Requested))
	}
	if testkit.Check(t, c.Space.Recheck(c.Fleet.View(), c.volume(4), false)); !admits(space.Requested) {
		t.Error("a mere check holds space")
	}
	c.volume(4).Overwrite = &metapb.Overwrite{Running: true, SnapshotId: "new"}
	testkit.Check(t, c.Space.Reserve(c.Fleet.View(), c.volume(4), space.Need{}, space.Requested)) // its loader starts
	if c.elapse(2 * ReservedFor); admits(space.Requested) {
		t.Error("a restore whose loader still estimates holds no space")
	}
	if err := c.Space.Recheck(c.Fleet.View(), c.volume(6), false); !errors.Is(err, block.ErrNoSpace) {
		t.Errorf("a second restore that was checked for the same space: %v", err)
	}
	if !admits(space.Accepted) {
		t.Error("a reservation is in the way of accepted work")
	}
	if testkit.Check(t, c.Space.Reserve(c.Fleet.View(), c.volume(4), space.Need{}, space.Accepted)); !admits(space.Requested) {
		t.Error("the loader's reservation does not replace the check")
	}
}

// The clone v21 shares all its blocks with v4.
func TestReclaimableSourceSparesItsCloneTheCopy(t *testing.T) {
	for deleted, want := range map[bool]error{false: block.ErrNoSpace, true: nil} {
		c := newReclaimCase(t)
		if c.AddClone(4, 21, false); deleted {
			c.last(4, 0)
		}
		c.volume(21).CreatedAt = c.now.UnixNano() + 1
		size := float64(c.volume(21).Size) / percent
		c.report(4, size, size/2, 0)
		c.report(21, size, size/2, 0)
		c.fill(87)
		wanted := proto.CloneOf(c.volume(21))
		wanted.Policy.Preallocate = new(true)
		if err := c.Space.Current(c.Fleet.View()).AdmitPreallocation(wanted); !errors.Is(err, want) {
			t.Errorf("the source is deleted: %t; got %v", deleted, err)
		}
	}
}

func TestSpentSpaceIsHeldUntilTheReportsShowIt(t *testing.T) {
	c := newReclaimCase(t)
	for i, step := range []struct{ left, held int64 }{{30, 30}, {20, 30}, {10, 30}, {10, 20}, {10, 10}, {0, 0}} {
		var need space.Need
		need.Add(c.disk, step.left*percent)
		testkit.Check(t, c.Space.Reserve(c.Fleet.View(), c.volume(4), need, space.Accepted))
		a := c.Space.Current(c.Fleet.View())
		if got := a.Of(a.Disk(c.disk)).Firm / percent; got != step.held {
			t.Errorf("step %d: %d%% are held, want %d%%", i, got, step.held)
		}
		c.elapse(ReportsSettle / 2)
	}
}

func TestReclaimedSpaceIsNotCountedTwice(t *testing.T) {
	c := newReclaimCase(t)
	c.report(4, 1, 1, 1)
	c.surplus(6, 10)
	c.fill(95)
	c.expectIn(reclaimEvery, "drop v6")
	c.report(6, 0, 0, 0)
	for _, taken := range []float64{0, 4, 10} { // by another volume, so that the disk's level never falls
		c.report(4, 1+taken, 1+taken, 1+taken)
		a := c.Space.Current(c.Fleet.View())
		if got := a.Of(a.Disk(c.disk)).Reclaimable / percent; got != int64(10-taken) {
			t.Errorf("after %v%% were taken, %d%% are reclaimable", taken, got)
		}
	}
}
