package backup

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// image is a snapshot of a volume whose blocks hold noise. It has the version of each block, which
// is 0 for zeros.
type image struct {
	size     int64
	versions []uint16
}

func (m image) ReadAt(_ context.Context, p []byte, offset int64) error {
	var block [blockSize]byte
	for n := offset / blockSize; len(p) > 0; n++ {
		clear(block[:])
		if random := rand.NewPCG(uint64(n), uint64(m.versions[n])); m.versions[n] != 0 {
			for at := 0; at < blockSize; at += 8 {
				binary.LittleEndian.PutUint64(block[at:], random.Uint64())
			}
		}
		p = p[copy(p, block[:]):]
	}
	return nil
}

// volume is a series of snapshots, and the Source of the last.
type volume struct {
	image
	snapshots    []image
	incomparable bool
	coarse       bool   // it reports whole chunks as changed
	lost         Ranges // unreadable blocks
}

func newVolume(size int64) *volume {
	return &volume{image: image{size, make([]uint16, (size+blockSize-1)/blockSize)}}
}

// write changes some blocks, and returns the bytes that were unchanged since the last snapshot.
func (v *volume) write(first, count int) (changed int64) {
	version := uint16(len(v.snapshots) + 1)
	for n := first; n < min(first+count, len(v.versions)); n++ {
		if v.versions[n] != version {
			v.versions[n], changed = version, changed+blockSize
		}
	}
	return changed
}

func (v *volume) trim(first, count int) { clear(v.versions[first:min(first+count, len(v.versions))]) }

// snapshot returns the description of the present content.
func (v *volume) snapshot() Snapshot {
	s := snapshotOf(len(v.snapshots))
	s.Size, v.snapshots = v.size, append(v.snapshots, image{v.size, slices.Clone(v.versions)})
	return s
}

func (v *volume) backUp(t *testing.T, r *Repository) Backup {
	t.Helper()
	b, err := r.Create(t.Context(), v.snapshot(), v, CreateOptions{})
	testkit.Check(t, err)
	return b
}

func (v *volume) imageOf(snapshotID string) image {
	return v.snapshots[testkit.Must(strconv.Atoi(snapshotID))]
}

func (v *volume) ReadAt(ctx context.Context, p []byte, offset int64) error {
	_ = v.image.ReadAt(ctx, p, offset)
	if v.lost.overlaps(Range{offset, int64(len(p))}) {
		return &LostError{v.lost}
	}
	return nil
}

func (v *volume) Comparable(context.Context, string) (bool, error) { return !v.incomparable, nil }

func (v *volume) Changes(_ context.Context, since string, from int64) iter.Seq2[Change, error] {
	before := make([]uint16, len(v.versions))
	if since != "" {
		before = v.imageOf(since).versions
	}
	unit := 1
	if v.coarse {
		unit = chunkBlocks
	}
	return func(yield func(Change, error) bool) {
		var pending Change
		for n := int(from / blockSize); n < len(before); n += unit {
			end := min(n+unit, len(before))
			if slices.Equal(before[n:end], v.versions[n:end]) {
				continue
			}
			next := Change{int64(n) * blockSize, int64(unit) * blockSize, slices.Max(v.versions[n:end]) == 0}
			if pending.Offset+pending.Length == next.Offset && pending.Zero == next.Zero {
				pending.Length += next.Length
			} else if pending, next = next, pending; !yield(next, nil) {
				return
			}
		}
		yield(pending, nil)
	}
}

// replica is a Sink and a Mirror in memory.
type replica struct {
	mu            sync.Mutex
	data          []byte
	read, written int64
}

func newReplica(size int64) *replica { return &replica{data: make([]byte, size)} }

func (m *replica) Size() int64 { return int64(len(m.data)) }

func (*replica) Preallocated() bool { return false }

func (*replica) Spend(_ context.Context, _, _ int64, change func() error) error { return change() }

func (*replica) Allocated(_ context.Context, r Range) ([]Range, error) { return []Range{r}, nil }

func (m *replica) ReadAt(_ context.Context, p []byte, offset int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.read += int64(copy(p, m.data[offset:][:len(p)]))
	return nil
}

func (m *replica) WriteAt(_ context.Context, p []byte, offset int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.written += int64(copy(m.data[offset:][:len(p)], p))
	return nil
}

func (m *replica) Zero(_ context.Context, r Range) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	clear(m.data[r.Offset:r.end()])
	return nil
}

// expect compares the replica with an image that has zeros in some ranges.
func (m *replica) expect(t *testing.T, want image, zeros ...Range) {
	t.Helper()
	block := make([]byte, blockSize)
	for at := int64(0); at < want.size; at += blockSize {
		r := Range{at, min(blockSize, want.size-at)}
		if testkit.Check(t, want.ReadAt(t.Context(), block, at)); Ranges(zeros).overlaps(r) {
			clear(block)
		}
		if !bytes.Equal(m.data[at:r.end()], block[:r.Length]) {
			t.Fatalf("block %d differs", at/blockSize)
		}
	}
}

func (v *volume) expectRestore(t *testing.T, r *Repository, b Backup) {
	t.Helper()
	got := newReplica(b.Size)
	testkit.Check(t, r.Restore(t.Context(), b.ID, got, RestoreOptions{}))
	got.expect(t, v.imageOf(b.SnapshotID))
}

// meter counts as an S3 service bills.
type meter struct {
	store
	requests, uploaded, downloaded atomic.Int64
}

// metered returns a process with the settings of production.
func (g *rig) metered() (*Repository, *meter) {
	m := &meter{store: memoryStore{memory: g.memory}}
	r := testkit.Must(open(g.t.Context(), m.store, nil, ""))
	r.store, r.checkpointPause = m, s3CheckpointPause
	return r, m
}

func (m *meter) String() string {
	return fmt.Sprintf("%d requests, %d bytes up, %d down", m.requests.Load(), m.uploaded.Load(), m.downloaded.Load())
}

func (m *meter) get(ctx context.Context, key string, limit int) ([]byte, error) {
	data, err := m.store.get(ctx, key, limit)
	m.requests.Add(1)
	m.downloaded.Add(int64(len(data)))
	return data, err
}

func (m *meter) put(ctx context.Context, key string, data []byte) error {
	m.requests.Add(1)
	m.uploaded.Add(int64(len(data)))
	return m.store.put(ctx, key, data)
}

func (m *meter) remove(ctx context.Context, key string) error {
	m.requests.Add(1)
	return m.store.remove(ctx, key)
}

func (m *meter) list(ctx context.Context, prefix string) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		m.requests.Add(1)
		n := 0
		for o, err := range m.store.list(ctx, prefix) {
			if n++; n%listPage == 0 {
				m.requests.Add(1)
			}
			if !yield(o, err) {
				return
			}
		}
	}
}
