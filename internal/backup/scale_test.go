package backup

import (
	"context"
	"encoding/binary"
	"iter"
	"math/rand/v2"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// generatedSource is a volume without holes, in which some unaligned pieces of 1 MiB are rewritten.
type generatedSource struct {
	size   int64
	pieces []Change
	noise  int // the incompressible bytes at the start of each chunk
	dense  bool
	read   atomic.Int64
}

func (s *generatedSource) ReadAt(_ context.Context, p []byte, offset int64) error {
	s.read.Add(int64(len(p)))
	clear(p)
	for part := range slices.Chunk(p, blockSize) {
		var seed [32]byte
		binary.BigEndian.PutUint64(seed[:], uint64(offset))
		if slices.ContainsFunc(s.pieces, func(c Change) bool { return c.Offset <= offset && offset < c.Offset+c.Length }) {
			seed[8] = 1
		}
		if noise := s.noise - int(offset%chunkSize); noise > 0 {
			_, _ = rand.NewChaCha8(seed).Read(part[:min(noise, blockSize)])
		}
		if offset += blockSize; s.dense && offset%chunkSize == 0 {
			part[blockSize-1] = 1
		}
	}
	return nil
}

func (*generatedSource) Comparable(context.Context, string) (bool, error) { return true, nil }

func (s *generatedSource) Changes(ctx context.Context, since string, from int64) iter.Seq2[Change, error] {
	if since == "" {
		return denseSource{changes: []Change{{Length: s.size}}}.Changes(ctx, since, from)
	}
	return denseSource{changes: s.pieces}.Changes(ctx, since, from)
}

// backUpTwice makes a full backup, rewrites 1 %, and makes another.
func backUpTwice(t *testing.T, r *Repository, source *generatedSource, between func()) (first, second Backup) {
	backUp := func(n int) Backup {
		snapshot := snapshotOf(n)
		snapshot.Size = source.size
		source.read.Store(0)
		b, err := r.Create(t.Context(), snapshot, source, CreateOptions{})
		if testkit.Check(t, err); b.Read != source.read.Load() {
			t.Fatalf("read %d bytes, but reported %d", source.read.Load(), b.Read)
		}
		return b
	}
	first = backUp(0)
	for offset := int64(4096); offset < source.size; offset += 100 * chunkSize {
		source.pieces = append(source.pieces, Change{Offset: offset, Length: chunkSize})
	}
	between()
	return first, backUp(1)
}

// countingStore counts the bytes that are written, index and records included.
type countingStore struct {
	store
	written atomic.Int64
}

func (s *countingStore) put(ctx context.Context, key string, data []byte) error {
	s.written.Add(int64(len(data)))
	return s.store.put(ctx, key, data)
}

func TestRewritingOnePercentCostsAtMostThree(t *testing.T) {
	source := &generatedSource{size: 100 * chunkSize, noise: 16 << 10}
	r := newRig(t, nil).process(nil)
	if soak() {
		source = &generatedSource{size: 4 << 30, noise: chunkSize}
		var err error
		r, err = OpenOrCreate(t.Context(), Target{URL: t.TempDir(), Init: true, KeyFile: writeFile(t, testSecret)})
		testkit.Check(t, err)
	}
	counter := &countingStore{store: r.store}
	r.store = counter
	first, second := backUpTwice(t, r, source, func() { counter.written.Store(0) })
	read, uploaded := 100*float64(second.Read)/float64(source.size), 100*float64(counter.written.Load())/float64(first.Data)
	if t.Logf("read %.2f %%, uploaded %.2f %%", read, uploaded); read > 3 || uploaded > 3 || uploaded < 1 {
		t.Fail()
	}
}

func TestMemoryAt40GiB(t *testing.T) {
	if !soak() {
		t.Skip("takes minutes; set GABION_SOAK=1")
	}
	r, err := OpenOrCreate(t.Context(), Target{URL: t.TempDir(), Init: true, KeyFile: writeFile(t, testSecret)})
	testkit.Check(t, err)
	debug.FreeOSMemory()
	meter := &meteredStore{store: r.store}
	r.store = meter
	first, second := backUpTwice(t, r, &generatedSource{size: 40 << 30, noise: 64, dense: true}, func() {})
	_, err = r.Delete(t.Context(), first.ID, nil)
	testkit.Check(t, err)
	report, err := r.Verify(t.Context(), second.ID, nil)
	testkit.Check(t, err)
	_, err = r.Delete(t.Context(), second.ID, nil)
	testkit.Check(t, err)
	if t.Logf("the peak was %d MiB", meter.peak.Load()>>20); meter.peak.Load() > 256<<20 || report.Bytes != 40<<30 {
		t.Fatalf("verified %d bytes", report.Bytes)
	}
}

// meteredStore samples the memory that the Go runtime holds.
type meteredStore struct {
	store
	peak atomic.Uint64
}

func (s *meteredStore) sample() {
	samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(samples)
	now := samples[0].Value.Uint64() - samples[1].Value.Uint64()
	for peak := s.peak.Load(); now > peak && !s.peak.CompareAndSwap(peak, now); {
		peak = s.peak.Load()
	}
}

func (s *meteredStore) get(ctx context.Context, key string, limit int) ([]byte, error) {
	s.sample()
	return s.store.get(ctx, key, limit)
}

func (s *meteredStore) remove(ctx context.Context, key string) error {
	s.sample()
	return s.store.remove(ctx, key)
}
