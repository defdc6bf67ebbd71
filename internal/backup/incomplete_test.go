package backup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// holedSource is a snapshot that has lost the first block of a chunk.
type holedSource struct {
	*sparseSource
	chunk int64
}

func (s holedSource) ReadAt(ctx context.Context, p []byte, offset int64) error {
	if offset != s.chunk*chunkSize {
		return s.sparseSource.ReadAt(ctx, p, offset)
	}
	clear(p)
	return &LostError{Ranges{{offset, 4096}}}
}

// createHoled backs up snapshot 3, which has lost chunk 1.
func createHoled(r *Repository, allow bool) (Backup, error) {
	return r.Create(context.Background(), snapshotOf(3), holedSource{sourceOf(3), 1}, CreateOptions{AllowIncomplete: allow})
}

// expectAllBut restores what a backup has, and expects snapshot n without the missing ranges.
func expectAllBut(t *testing.T, r *Repository, id string, n int, missing ...Range) {
	t.Helper()
	got, want := sparse{}, history()[n]
	maps.DeleteFunc(want, func(chunk int64, _ string) bool {
		return slices.ContainsFunc(missing, func(r Range) bool { return r.Offset <= chunk*chunkSize && chunk*chunkSize < r.end() })
	})
	err := r.Restore(t.Context(), id, got.sink(), RestoreOptions{AllowIncomplete: true, Progress: func(p Progress) error {
		if p.Offset > missing[0].Offset && !p.Gaps {
			t.Errorf("offset %d is offered for resuming", p.Offset)
		}
		return nil
	}})
	if !slices.Equal(MissingIn(err), missing) || !maps.Equal(got, want) {
		t.Fatalf("got %v and error %v, want %v without %v", got, err, want, Ranges(missing))
	}
}

func failedWith(errno syscall.Errno) error { return fmt.Errorf("%w: %w", block.ErrIO, errno) }

func TestUnreadableObjectIsDamageOnlyOnABadSector(t *testing.T) {
	for errno, bad := range map[syscall.Errno]bool{
		syscall.EIO: true, syscall.EBADMSG: true, syscall.EUCLEAN: true,
		syscall.ETIMEDOUT: false, syscall.ESTALE: false, syscall.EMFILE: false,
	} {
		g := newRig(t, nil)
		id, chunk := g.create(0).ID, g.chunkKey("b")
		r := g.process(func(_, key string, apply func()) error {
			if apply(); key == chunk {
				return failedWith(errno)
			}
			return nil
		})
		expect := func(operation string, err error, damage bool) {
			t.Helper()
			if suspect := g.list()[0].Suspect; err == nil || errors.Is(err, block.ErrCorrupt) != damage || suspect != damage {
				t.Errorf("%s with %q gave %v; suspect: %t", operation, errno, err, suspect)
			}
		}
		expect("a restore", r.Restore(t.Context(), id, sparse{}.sink(), RestoreOptions{}), false)
		expect("an incomplete restore", r.Restore(t.Context(), id, sparse{}.sink(), RestoreOptions{AllowIncomplete: true}), bad)
		_, err := r.Verify(t.Context(), id, nil)
		expect("a verification", err, bad)
	}
}

func TestRestoreSkipsOnlyWhatIsDamaged(t *testing.T) {
	g := newRig(t, nil)
	id := g.create(0).ID
	delete(g.objects, g.chunkKey("b"))
	g.objects[g.chunkKey("c")] = []byte("rot")
	expectError(t, g.process(nil).Restore(t.Context(), id, sparse{}.sink(), RestoreOptions{}), block.ErrCorrupt, "--allow-incomplete")
	first := g.chunkKey("a")
	badSector := g.process(func(_, key string, apply func()) error {
		if apply(); key == first {
			return failedWith(syscall.EIO)
		}
		return nil
	})
	expectAllBut(t, badSector, id, 0, Range{0, 2 * chunkSize}, Range{shardSize, chunkSize})
}

func TestOutageOfTheTargetIsNoDamage(t *testing.T) {
	g := newRig(t, nil)
	id, chunk := g.create(0).ID, g.chunkKey("b")
	for _, failures := range []int64{1, 1000} {
		var seen atomic.Int64
		r := g.process(func(_, key string, apply func()) error {
			if apply(); key == chunk || seen.Load() > 0 {
				if seen.Add(1) <= failures {
					return failedWith(syscall.EIO)
				}
			}
			return nil
		})
		err := r.Restore(t.Context(), id, sparse{}.sink(), RestoreOptions{AllowIncomplete: true})
		if (err == nil) != (failures == 1) || errors.Is(err, block.ErrCorrupt) {
			t.Errorf("%d failed requests gave %v", failures, err)
		}
	}
	g.check(id)
}

func TestIncompleteBackupIsNeverTakenForWhole(t *testing.T) {
	g, lost := newRig(t, []byte(testSecret)), Range{chunkSize, 4096}
	base, r := g.create(2), g.process(nil)
	_, err := createHoled(r, false)
	expectError(t, err, block.ErrIO, "--allow-incomplete")
	b, err := createHoled(r, true)
	if list := g.list(); len(list) != 2 || list[1].State != Incomplete || b.State != Incomplete || !slices.Equal(MissingIn(err), Ranges{lost}) {
		t.Fatalf("got error %v and backups %+v", err, list)
	}
	expectError(t, r.Restore(t.Context(), b.ID, sparse{}.sink(), RestoreOptions{}), block.ErrCorrupt, "is incomplete", "--allow-incomplete")
	if report, err := r.Verify(t.Context(), b.ID, nil); err == nil || report.Damaged != 0 || !slices.Equal(report.Missing, Ranges{lost}) {
		t.Errorf("got report %+v and error %v", report, err)
	}
	if _, err := createHoled(r, false); LostIn(err) == nil {
		t.Errorf("a repeated backup gave %v", err)
	}
	next := g.create(3)
	if next.Base != base.ID || next.ID == b.ID {
		t.Errorf("the next backup is %+v", next)
	}
	g.check(base.ID, next.ID)
	g.delete(next.ID)
	g.delete(base.ID)
	expectAllBut(t, r, b.ID, 3, lost)
	g.deleteAll()
}

// A release that does not know the incomplete record resumes the backup, as any does after a kill.
func TestNoCheckpointPassesALostBlock(t *testing.T) {
	g := newRig(t, nil)
	_, err := createHoled(g.process(func(verb, key string, apply func()) error {
		if strings.HasSuffix(key, "."+incompleteRecord) && verb == "put" {
			return errInjected
		}
		apply()
		return nil
	}), true)
	expectError(t, err, errInjected)
	if _, err := createHoled(g.process(nil), false); LostIn(err) == nil {
		t.Fatalf("the resumed backup gave %v", err)
	}
	g.check(g.create(3).ID)
}

func TestRangesMergeAndStayBounded(t *testing.T) {
	var list Ranges
	list.Add(Range{20, 5}, Range{0, 5}, Range{10, 5}, Range{5, 5}, Range{22, 1})
	if !slices.Equal(list, Ranges{{0, 15}, {20, 5}}) {
		t.Fatalf("got %#v", list)
	}
	const far = maxSnapshotSize / 2
	for i := range int64(maxRanges + 5) {
		list.Add(Range{far + i<<32, 1 << 31})
	}
	data, err := json.Marshal(list)
	testkit.Check(t, err)
	if !list.valid(maxSnapshotSize) || list[maxRanges-1].end() != far+(maxRanges+4)<<32+1<<31 || len(data) > maxSalvage-maxRecord {
		t.Errorf("%d ranges take %d bytes, and end with %v", len(list), len(data), list[len(list)-1])
	}
}

func FuzzIncompleteRecord(f *testing.F) {
	id := backupID{group: groupOf("volume")}
	seed, err := json.Marshal(salvage{record{Format: newestFormat, ID: id.String(), Chain: id.String(), Snapshot: snapshotOf(0), Root: &ref{}}, Ranges{{0, 1}, {4096, 4096}}})
	testkit.Check(f, err)
	f.Add(seed)
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := parseSalvage(id, data)
		if err != nil {
			return
		}
		var again Ranges
		if again.Add(s.Missing...); s.Root == nil || !slices.Equal(again, s.Missing) || again[len(again)-1].end() > s.Size {
			t.Fatalf("accepted %+v", s)
		}
	})
}
