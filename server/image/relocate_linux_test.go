package image

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// The volume is larger than an allocation group, so it fills one.
func TestHundredSnapshotsWithReverseMapping(t *testing.T) {
	t.Parallel()
	const size, fragment = 80 << 20, 32 << 10
	d := newWatchedXFS(t, Direct, "-m", "rmapbt=1")
	i := summedImage(t, d.Disk, volA, size)
	content := writeFragments(t, i, size/fragment, fragment)
	snapshot := func(n int) block.VolumeID { return block.VolumeID{UUID: block.UUID{1, byte(n)}} }
	var copied int64
	for n := range 100 {
		off := n * 197 * grain
		content[off]++
		testkit.Check(t, do(i, put(1, int64(off), content[off:][:grain])))
		testkit.Check(t, i.StartClone(into(i, snapshot(n), 1)))
		writes := d.calls("write", func() {
			if err := i.FinishClone(t.Context(), snapshot(n)); err != nil {
				t.Fatalf("snapshot %d, with %d MiB used: %v", n+1, spaceUsed(t, d.Disk)>>20, err)
			}
		})
		if copied == 0 && len(writes) > 0 {
			t.Logf("XFS first refuses reflinks for snapshot %d", n+1)
			hasContent(t, d.Disk, snapshot(n), content)
		}
		for _, op := range writes {
			copied += op.Length
		}
	}
	if copied == 0 || copied > 3*size/2 {
		t.Errorf("the snapshots copied %d KiB of a volume of %d KiB", copied>>10, size>>10)
	}
	hasContent(t, d.Disk, volA, content)
	hasContent(t, d.Disk, snapshot(99), content)
}

// refusingReflinks starts a clone of a small volume into volB, and refuses all reflinks of its data.
func refusingReflinks(t *testing.T, mode Mode, see func(*Image, vfstest.Op)) (*watchedXFS, *Image) {
	t.Helper()
	d := newWatchedXFS(t, mode)
	i := summedImage(t, d.Disk, volA, 1<<20)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4*grain))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	d.watch(func(op vfstest.Op) error {
		if see(i, op); op.Kind == "clone" {
			return block.ErrNoSpace
		}
		return nil
	})
	return d, i
}

func TestSourceAdoptsOnlyADurableCopy(t *testing.T) {
	t.Parallel()
	var kinds []string
	d, i := refusingReflinks(t, Buffered, func(_ *Image, op vfstest.Op) { kinds = append(kinds, op.Kind) })
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	if at := slices.Index(kinds, "write"); at < 0 || !slices.Equal(kinds[at:at+3], []string{"write", "datasync", "deduplicate"}) {
		t.Errorf("the calls are %v", kinds)
	}
	if private, err := i.source().Data.Raw.Mapped(0, grain); private || err != nil {
		t.Errorf("the source does not share the copy: %v", err)
	}
	hasContent(t, d.Disk, volB, slices.Concat(fill(1, 4*grain), fill(0, grain)))
}

func TestRelocationKeepsAWriteThatFollowsAnAbort(t *testing.T) {
	t.Parallel()
	for _, mode := range []Mode{Buffered, Direct} {
		d, i := refusingReflinks(t, mode, func(i *Image, op vfstest.Op) {
			if op.Kind == "deduplicate" {
				i.AbortClone(volB)
				testkit.Check(t, do(i, put(2, 0, fill(2, grain))))
			}
		})
		want(t, i.FinishClone(t.Context(), volB), block.ErrStale)
		hasContent(t, d.Disk, volA, slices.Concat(fill(2, grain), fill(1, 3*grain)))
	}
}

func TestRelocationLeavesRoomForWrites(t *testing.T) {
	t.Parallel()
	d, i := refusingReflinks(t, Direct, func(*Image, vfstest.Op) {})
	u, err := d.Usage()
	testkit.Check(t, err)
	testkit.Check(t, do(newImage(t, d.Disk, volC, 1<<30), erase(block.OpZero, true, 0, grid.Down(u.Available-u.Capacity/100))))
	refusal := i.FinishClone(t.Context(), volB)
	if want(t, refusal, block.ErrNoSpace); !strings.Contains(refusal.Error(), "too full to copy them") {
		t.Fatalf("the error does not explain the cause: %v", refusal)
	}
	testkit.Check(t, do(i, put(2, 8*grain, fill(2, grain))))
}

func TestFailedAdoptionsAreLoggedOnce(t *testing.T) {
	t.Parallel()
	var log strings.Builder
	d := newWatchedXFS(t, Direct)
	d.device.Log = slog.New(slog.NewTextHandler(&log, nil))
	i := newImage(t, d.Disk, volA, 2<<20)
	content := writeFragments(t, i, 2, 1<<20)
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	d.watch(func(op vfstest.Op) error {
		if op.Kind == "clone" || op.Kind == "deduplicate" {
			return block.ErrNoSpace
		}
		return nil
	})
	if testkit.Check(t, i.FinishClone(t.Context(), volB)); strings.Count(log.String(), "cannot share") != 1 {
		t.Errorf("the log is %q", log.String())
	}
	hasContent(t, d.Disk, volB, content)
}
