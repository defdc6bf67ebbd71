package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"iter"
	"math/rand/v2"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// denseSource is a small snapshot in memory, with a given list of changes.
type denseSource struct {
	data    []byte
	changes []Change
}

func (s denseSource) ReadAt(_ context.Context, p []byte, offset int64) error {
	copy(p, s.data[offset:])
	return nil
}

func (denseSource) Comparable(context.Context, string) (bool, error) { return true, nil }

func (s denseSource) Changes(context.Context, string, int64) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		for _, c := range s.changes {
			if !yield(c, nil) {
				return
			}
		}
	}
}

func TestUnalignedChangesAndGrowthRestoreExactly(t *testing.T) {
	t.Parallel()
	r := newRig(t, []byte(testSecret)).process(nil)
	r.workers = 3
	random := rand.NewChaCha8([32]byte{1})
	var data []byte
	for n, edit := range []struct {
		size    int64
		changes []Change
	}{
		{3*chunkSize + 512, []Change{{5, 70_000, false}, {chunkSize - 9, 20, false}, {2*chunkSize + 300_000, 1, false}, {3 * chunkSize, 512, false}}},
		{3*chunkSize + 512, []Change{{chunkSize - 4, 2*chunkSize + 14, true}}},
		{4*chunkSize + 4096, []Change{{0, 10, true}, {10, 10, false}, {4*chunkSize + 7, 9, false}}},
		{4*chunkSize + 4096, nil},
		{4*chunkSize + 4096, []Change{{0, 4*chunkSize + 4096, true}}},
	} {
		data = append(data, make([]byte, edit.size-int64(len(data)))...)
		for _, c := range edit.changes {
			if clear(data[c.Offset:][:c.Length]); !c.Zero {
				random.Read(data[c.Offset:][:c.Length])
			}
		}
		snapshot := snapshotOf(n)
		snapshot.Size = edit.size
		b, err := r.Create(t.Context(), snapshot, denseSource{data, edit.changes}, CreateOptions{})
		testkit.Check(t, err)
		got := make([]byte, edit.size)
		testkit.Check(t, r.Restore(t.Context(), b.ID, &sinkFunc{write: func(p []byte, offset int64) {
			end := offset + int64(len(p))
			if offset%holeSize != 0 || end%holeSize != 0 && end != edit.size || len(trimZeros(p[:min(len(p), holeSize)])) == 0 {
				t.Errorf("snapshot %d: an unaligned or needless write of %d bytes at %d", n, len(p), offset)
			}
			copy(got[offset:end], p)
		}}, RestoreOptions{}))
		if !bytes.Equal(got, data) {
			t.Fatalf("snapshot %d restores differently", n)
		}
	}
}

func TestIncrementalBackupWritesOnlyWhatChanged(t *testing.T) {
	for _, incomparable := range []bool{false, true} {
		g := newRig(t, nil)
		base := g.create(0)
		before := len(g.keys(dataRoot))
		source := sourceOf(1)
		source.incomparable = incomparable
		b, err := g.process(nil).Create(t.Context(), snapshotOf(1), source, CreateOptions{})
		testkit.Check(t, err)
		reads := map[bool]int64{false: 1, true: 4}[incomparable]
		// The new objects are one chunk, its shard's index and the root.
		if added := len(g.keys(dataRoot)) - before; added != 3 || source.reads.Load() != reads || b.Base != base.ID {
			t.Fatalf("read %d chunks and added %d objects: %+v", source.reads.Load(), added, b)
		}
		source.n = 2 // drops a whole shard
		next, err := g.process(nil).Create(t.Context(), snapshotOf(2), source, CreateOptions{})
		testkit.Check(t, err)
		g.check(base.ID, b.ID, next.ID)
	}
}

func TestBackupsAreDeletedInAnyOrder(t *testing.T) {
	g := newRig(t, nil)
	all := []string{g.create(0).ID, g.create(2).ID, g.create(3).ID}
	for _, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
		g, left := g.fork(), slices.Clone(all)
		g.template.collectBatch = 4
		for _, i := range order {
			g.delete(all[i])
			left = slices.DeleteFunc(left, func(id string) bool { return id == all[i] })
			g.check(slices.Clone(left)...)
			if len(left) == 1 { // nothing but its own objects remains
				report, err := g.process(nil).Verify(t.Context(), left[0], nil)
				if testkit.Check(t, err); int(report.Objects) != len(g.keys(dataRoot))+1 {
					t.Fatalf("order %v: the backup has %d objects, the store %v", order, report.Objects, g.keys(dataRoot))
				}
			}
		}
		if keys := g.leftovers(); len(keys) > 0 {
			t.Fatalf("order %v leaves %v", order, keys)
		}
	}
}

func TestManifestAndRepeatedCreate(t *testing.T) {
	g := newRig(t, nil)
	r := g.process(nil)
	manual := g.create(0)
	if again := g.create(0); !reflect.DeepEqual(again, manual) {
		t.Fatalf("repeating %+v gave %+v", manual, again)
	}
	snapshot := snapshotOf(0)
	snapshot.Schedule, snapshot.Encrypted, snapshot.FSType, snapshot.FormatState = "daily", true, "xfs", "done"
	scheduled, err := r.Create(t.Context(), snapshot, sourceOf(0), CreateOptions{})
	testkit.Check(t, err)
	got, err := r.Get(t.Context(), scheduled.ID)
	if testkit.Check(t, err); got.Snapshot != snapshot || got.ID == manual.ID || got.State != Finished || got.Data != 3*(markOffset+1)+1 {
		t.Fatalf("got %+v", got)
	}

	snapshot.VolumeID = "other"
	other, err := r.Create(t.Context(), snapshot, sourceOf(0), CreateOptions{})
	testkit.Check(t, err)
	if listed, err := r.List(t.Context(), "other"); err != nil || len(listed) != 1 || listed[0].ID != other.ID || other.Base != "" {
		t.Fatalf("the other volume has %+v, %v", listed, err)
	}
	foreign := groupOf("volume").data() + "notes.txt"
	g.objects[foreign] = []byte("mine")
	g.delete(manual.ID)
	g.delete(scheduled.ID)
	if g.check(other.ID); g.objects[foreign] == nil {
		t.Fatal("an unknown object was removed")
	}
}

// The files hold the objects of repositories in format 1. Never regenerate them.
func TestFormat1StaysReadable(t *testing.T) {
	for name, secret := range map[string][]byte{"plain": nil, "encrypted": []byte(testSecret)} {
		data, err := os.ReadFile("testdata/format1-" + name + ".json")
		testkit.Check(t, err)
		m := &memory{}
		testkit.Check(t, json.Unmarshal(data, &m.objects))
		r, err := open(t.Context(), memoryStore{memory: m}, secret, "")
		testkit.Check(t, err)
		g := &rig{m, t, *r}
		all := g.list()
		if len(all) != 2 || all[0].Snapshot != snapshotOf(0) || all[1].State != Unfinished {
			t.Fatalf("the %s repository lists %+v", name, all)
		}
		g.create(3) // resumes
		g.check(all[0].ID, all[1].ID)
	}
}

func TestBadArguments(t *testing.T) {
	g := newRig(t, nil)
	r, ctx := g.process(nil), t.Context()
	b := g.create(0)
	for _, id := range []string{"", "../../x", strings.ToUpper("1a2b3c4d-0123456789abcdef"), b.ID + "\n"} {
		_, err := r.Delete(ctx, id, nil)
		expectError(t, err, block.ErrInvalid, "not a backup id")
	}
	_, err := r.Get(ctx, "1a2b3c4d-0123456789abcdef")
	expectError(t, err, block.ErrNotFound)
	for _, from := range []int64{-1, testSize + 1} {
		expectError(t, r.Restore(ctx, b.ID, sparse{}.sink(), RestoreOptions{From: from}), block.ErrInvalid)
	}
	for _, size := range []int64{0, maxSnapshotSize + 1} {
		_, err = r.Create(ctx, Snapshot{VolumeID: "v", SnapshotID: "s", Size: size}, sourceOf(0), CreateOptions{})
		expectError(t, err, block.ErrInvalid)
	}
	_, err = r.Create(ctx, snapshotOf(1), denseSource{changes: []Change{{chunkSize, chunkSize, true}, {0, 1, true}}}, CreateOptions{})
	expectError(t, err, block.ErrInvalid, "out of order")
	g.check(b.ID)
}
