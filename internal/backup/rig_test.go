package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const (
	testSecret = "correct horse battery staple"
	testSize   = 2*shardSize + chunkSize + 4096 // three shards; the last chunk is short
)

// sparse is a volume's content: a text at the start of some chunks, and zeros elsewhere. Each text has
// a mark at markOffset, which makes its chunk long enough for a patch to replace the text.
type sparse map[int64]string

const markOffset = 3 * blockSize

// read fills p, which begins with a chunk.
func (s sparse) read(p []byte, offset int64) {
	clear(p)
	if copy(p, s[offset/chunkSize]) > 0 && len(p) > markOffset {
		p[markOffset] = 1
	}
}

// textOf returns the text in the start of a chunk or a patch.
func textOf(p []byte) string { return string(trimZeros(p[:min(len(p), blockSize)])) }

// history is the snapshots of one volume. Each keeps, changes, drops and adds chunks.
func history() []sparse {
	return []sparse{
		{0: "a", 1: "b", 1024: "c", 2049: "d"},
		{0: "a", 1: "B", 1024: "c", 2049: "d"},
		{0: "a", 1: "B", 7: "e", 2049: "d"},
		{0: "A", 1: "b", 7: "e", 1025: "f", 2049: "d"},
	}
}

func snapshotOf(n int) Snapshot {
	return Snapshot{
		ClusterID: "cluster", VolumeID: "volume", VolumeName: "payroll", SnapshotID: fmt.Sprint(n),
		SnapshotName: fmt.Sprint("payroll-", n), TakenAt: time.Unix(int64(n), 0).UTC(), Size: testSize, BlockSize: 4096,
	}
}

// sparseSource is one snapshot of a history.
type sparseSource struct {
	history      []sparse
	n            int
	incomparable bool
	reads        atomic.Int64
}

func sourceOf(n int) *sparseSource { return &sparseSource{history: history(), n: n} }

func (s *sparseSource) ReadAt(_ context.Context, p []byte, offset int64) error {
	s.reads.Add(1)
	s.history[s.n].read(p, offset)
	return nil
}

func (s *sparseSource) Comparable(context.Context, string) (bool, error) { return !s.incomparable, nil }

func (s *sparseSource) Changes(_ context.Context, since string, _ int64) iter.Seq2[Change, error] {
	now, before := s.history[s.n], sparse{}
	if since != "" {
		before = s.history[testkit.Must(strconv.Atoi(since))]
	}
	both := maps.Clone(now)
	maps.Copy(both, before)
	return func(yield func(Change, error) bool) {
		for _, chunk := range slices.Sorted(maps.Keys(both)) {
			change := Change{chunk * chunkSize, chunkSize, now[chunk] == ""}
			if now[chunk] != "" && before[chunk] != "" {
				change.Length = blockSize
			}
			if now[chunk] != before[chunk] && !yield(change, nil) {
				return
			}
		}
	}
}

// sinkFunc serializes the writes of a restore.
type sinkFunc struct {
	mu    sync.Mutex
	write func(p []byte, offset int64)
}

func (s *sinkFunc) WriteAt(_ context.Context, p []byte, offset int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.write(p, offset)
	return nil
}

func (s sparse) sink() Sink {
	return &sinkFunc{write: func(p []byte, offset int64) {
		text, want := textOf(p), make([]byte, len(p))
		sparse{0: text}.read(want, 0)
		unmarked := len(trimZeros(p)) == len(text) // as in testdata
		switch {
		case offset%chunkSize != 0 || !bytes.Equal(p, want) && !unmarked && text != "":
			s[-1] = "unexpected write"
		case text != "": // otherwise its patch is damaged
			s[offset/chunkSize] = text
		}
	}}
}

// rig is a repository in memory.
type rig struct {
	*memory
	t        *testing.T
	template Repository
}

// formatOf returns the format of a test's new repositories.
func formatOf(t *testing.T) int {
	if strings.HasPrefix(t.Name(), "TestFirstFormat/") {
		return firstFormat
	}
	return newestFormat
}

func newRig(t *testing.T, secret []byte) *rig { return newRigOf(t, secret, formatOf(t)) }

func newRigOf(t *testing.T, secret []byte, format int) *rig {
	t.Helper()
	m := &memory{objects: map[string][]byte{}}
	testkit.Check(t, initialize(t.Context(), memoryStore{memory: m}, secret, 4, format))
	r, err := open(t.Context(), memoryStore{memory: m}, secret, "")
	testkit.Check(t, err)
	r.workers, r.checkpointEvery, r.upkeep.leastWeight = 1, blockSize, 1
	r.budget = semaphore.NewWeighted(0) // so that a process makes one request at a time
	return &rig{m, t, *r}
}

func (g *rig) fork() *rig { return &rig{g.clone(), g.t, g.template} }

// process returns the repository as a new process sees it. The hook may be nil.
func (g *rig) process(h hook) *Repository {
	r := g.template
	r.store = memoryStore{g.memory, h}
	return &r
}

func create(r *Repository, n int) (Backup, error) {
	return r.Create(context.Background(), snapshotOf(n), sourceOf(n), CreateOptions{})
}

func (g *rig) create(n int) Backup {
	g.t.Helper()
	b, err := create(g.process(nil), n)
	testkit.Check(g.t, err)
	return b
}

func (g *rig) delete(id string) {
	g.t.Helper()
	_, err := g.process(nil).Delete(g.t.Context(), id, nil)
	testkit.Check(g.t, err)
}

func (g *rig) list() []Backup {
	g.t.Helper()
	all, err := g.process(nil).List(g.t.Context(), "")
	testkit.Check(g.t, err)
	return all
}

// check restores every finished backup, and expects the given ones among them.
func (g *rig) check(ids ...string) {
	g.t.Helper()
	for _, b := range g.list() {
		if b.State == Unreadable || b.Suspect {
			g.t.Fatalf("damage is reported: %+v", b)
		}
		if b.State == Finished {
			expectContent(g.t, g.process(nil), b.ID, history()[b.SnapshotID[0]-'0'])
			ids = slices.DeleteFunc(ids, func(id string) bool { return id == b.ID })
		}
	}
	if len(ids) > 0 {
		g.t.Fatalf("finished backups are gone: %v", ids)
	}
}

// deleteAll expects that deleting every backup leaves no object of any.
func (g *rig) deleteAll() {
	g.t.Helper()
	for _, b := range g.list() {
		g.delete(b.ID)
	}
	g.delete(newID(groupOf("volume")).String())
	if left := g.leftovers(); len(left) > 0 {
		g.t.Fatalf("objects remain: %v", left)
	}
}

// leftovers returns all keys but those of the configuration and its copy.
func (g *rig) leftovers() []string {
	return slices.DeleteFunc(g.keys(""), func(key string) bool { return key == configKey || strings.HasPrefix(key, copyRoot) })
}

// dropSummary keeps a manifest that the test removes or damages from being repaired.
func (g *rig) dropSummary(id backupID) { delete(g.objects, id.group.summary()) }

// textAt returns the text of a stored chunk or patch, and something else for other objects.
func (g *rig) textAt(key string) string {
	stored, _ := memoryStore{memory: g.memory}.get(context.Background(), key, chunkSize)
	content, _ := g.template.codec.open(key, stored, chunkSize)
	return textOf(content)
}

// chunkKey returns the key of the only stored chunk or patch with that text.
func (g *rig) chunkKey(text string) string {
	g.t.Helper()
	keys := slices.DeleteFunc(g.keys(dataRoot), func(key string) bool { return g.textAt(key) != text })
	if len(keys) != 1 {
		g.t.Fatalf("chunk %q is stored as %v", text, keys)
	}
	return keys[0]
}

func expectContent(t *testing.T, r *Repository, id string, want sparse) {
	t.Helper()
	got := sparse{}
	testkit.Check(t, r.Restore(context.Background(), id, got.sink(), RestoreOptions{}))
	if !maps.Equal(got, want) {
		t.Fatalf("backup %s restores as %v, want %v", id, got, want)
	}
}

// expectError wants the sentinel, and every part in the message.
func expectError(t *testing.T, err, sentinel error, parts ...string) {
	t.Helper()
	if !errors.Is(err, sentinel) || slices.ContainsFunc(parts, func(p string) bool { return !strings.Contains(err.Error(), p) }) {
		t.Fatalf("got error %v, want %q with %q", err, sentinel, parts)
	}
}

// unlessDeleted drops the error of an operation whose backup was deleted under it.
func unlessDeleted(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	return err
}

func writeFile(t *testing.T, text string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "file")
	testkit.Check(t, os.WriteFile(name, []byte(text), 0o600))
	return name
}

func soak() bool { return os.Getenv("GABION_SOAK") != "" }
