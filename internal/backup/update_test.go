package backup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// sparseMirror holds a sparse volume. It fails every write after a number of them.
type sparseMirror struct {
	mu            sync.Mutex
	content       sparse
	writesLeft    int
	reads, writes int
}

var errMirrorDied = errors.New("the mirror died")

func mirrorOf(n int) *sparseMirror {
	return &sparseMirror{content: maps.Clone(history()[n]), writesLeft: 1000}
}

func (*sparseMirror) Size() int64 { return testSize }

func (*sparseMirror) Preallocated() bool { return false }

func (*sparseMirror) Spend(_ context.Context, _, _ int64, change func() error) error { return change() }

func (m *sparseMirror) ReadAt(_ context.Context, p []byte, offset int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reads++
	if m.content[offset/chunkSize] == "lost" {
		clear(p)
		return &LostError{Ranges{{offset, 4096}}}
	}
	m.content.read(p, offset)
	return nil
}

func (m *sparseMirror) WriteAt(_ context.Context, p []byte, offset int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.writesLeft--; m.writesLeft < 0 {
		return errMirrorDied
	}
	if offset%chunkSize != 0 { // the rest of a chunk has only zeros and the mark
		return nil
	}
	m.writes++
	if m.content[offset/chunkSize] = textOf(p); len(p) == 0 {
		delete(m.content, offset/chunkSize)
	}
	return nil
}

func (m *sparseMirror) Zero(ctx context.Context, r Range) error { return m.WriteAt(ctx, nil, r.Offset) }

func (m *sparseMirror) Allocated(_ context.Context, r Range) (list []Range, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, chunk := range slices.Sorted(maps.Keys(m.content)) {
		if offset := chunk * chunkSize; offset >= r.Offset && offset < r.end() {
			list = append(list, Range{offset, 4096})
		}
	}
	return list, nil
}

// update makes a mirror equal to snapshot n, and returns the texts of the downloaded chunks.
func (g *rig) update(m *sparseMirror, n int, id, base string) string {
	g.t.Helper()
	var got []string
	r := g.process(func(verb, key string, apply func()) error {
		if text := g.textAt(key); verb == "get" && len(text) == 1 {
			got = append(got, text)
		}
		apply()
		return nil
	})
	testkit.Check(g.t, r.Update(g.t.Context(), id, m, UpdateOptions{Base: base}))
	if !maps.Equal(m.content, history()[n]) {
		g.t.Fatalf("the mirror has %v, want %v", m.content, history()[n])
	}
	return strings.Join(got, "")
}

func TestUpdateReadsAndWritesOnlyChangedChunks(t *testing.T) {
	for name, c := range map[string]struct {
		full, unknown bool
		lose          func(g *rig, base string)
		reads         int
	}{
		"incremental":  {reads: 3},
		"full backup":  {full: true, reads: 3},
		"no base":      {unknown: true, reads: 4},
		"deleted base": {lose: (*rig).delete, reads: 4},
		"base loses a shard": {reads: 3, lose: func(g *rig, base string) {
			for _, key := range g.keys(groupOf("volume").dir(1) + base[9:]) {
				delete(g.objects, key)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			g, m := newRig(t, []byte(testSecret)), mirrorOf(0)
			base := g.create(0).ID
			next, err := g.process(nil).Create(t.Context(), snapshotOf(2), sourceOf(2), CreateOptions{Full: c.full})
			testkit.Check(t, err)
			if c.lose != nil {
				c.lose(g, base)
			} else if c.unknown {
				base = ""
			}
			want := "Be"
			if c.reads == 4 && formatOf(t) >= patchFormat { // no hash shows that the mirror has the rest of the patched chunk
				want = "Bbe"
			}
			if got := g.update(m, 2, next.ID, base); got != want || m.writes != 3 || m.reads != c.reads {
				t.Errorf("it downloaded %q, and wrote %d and read %d chunks of the mirror", got, m.writes, m.reads)
			}
		})
	}
}

func TestInterruptedUpdateContinuesToAnyBackup(t *testing.T) {
	g := newRig(t, nil)
	ids := []string{g.create(0).ID, g.create(1).ID, g.create(2).ID, g.create(3).ID}
	for writes := range 3 {
		for n, base := range map[int]string{2: ids[0], 3: ""} {
			m := mirrorOf(0)
			m.writesLeft = writes
			expectError(t, g.process(nil).Update(t.Context(), ids[2], m, UpdateOptions{Base: ids[0]}), errMirrorDied)
			m.writesLeft = 1000
			g.update(m, n, ids[n], base)
		}
	}
	m := mirrorOf(0)
	m.content[0], m.content[5] = "lost", "lost"
	g.update(m, 0, ids[0], "")
}

func TestUpdateRefusesWhatIsNotWhole(t *testing.T) {
	g := newRig(t, nil)
	base, next := g.create(0).ID, g.create(2).ID
	incomplete, _ := createHoled(g.process(nil), true)
	expectError(t, g.process(nil).Update(t.Context(), incomplete.ID, mirrorOf(0), UpdateOptions{}), block.ErrCorrupt, "is incomplete")

	r := g.process(func(_, key string, apply func()) error {
		if strings.HasPrefix(key, dataRoot) {
			delete(g.objects, groupOf("volume").records()+next[9:]+"."+startRecord)
			delete(g.objects, key)
		}
		apply()
		return nil
	})
	damaged := g.fork()
	expectError(t, r.Update(t.Context(), next, mirrorOf(0), UpdateOptions{}), block.ErrNotFound, "deleted")

	delete(damaged.objects, damaged.chunkKey("e"))
	expectError(t, damaged.process(nil).Update(t.Context(), next, mirrorOf(0), UpdateOptions{Base: base}), block.ErrCorrupt, "is missing")
}
