package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const roundTrip = 30 * time.Millisecond

// link is a path that transfers one object at a time, and then takes a round trip.
type link struct {
	transfer time.Duration
	late     int // one in so many requests takes a second longer; 0: none

	mu                   sync.Mutex
	freeAt               time.Time
	requests, busy, most int
}

func (l *link) request(context.Context) error {
	l.mu.Lock()
	l.freeAt = time.Now().Add(max(time.Until(l.freeAt), 0) + l.transfer)
	l.requests, l.busy, l.most = l.requests+1, l.busy+1, max(l.most, l.busy+1)
	took := time.Until(l.freeAt) + roundTrip
	if l.late > 0 && l.requests%l.late == 0 {
		took += time.Second
	}
	l.mu.Unlock()
	time.Sleep(took)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.busy--
	return nil
}

// run returns how long some pipelines of one process take for so many requests each.
func (l *link) run(t *testing.T, pipelines, requests int) (took time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		r, began := &Repository{workers: defaultWorkers, budget: semaphore.NewWeighted(spareTasks)}, time.Now()
		l.freeAt = began
		var all sync.WaitGroup
		for range pipelines {
			all.Go(func() {
				p := r.newPipeline(t.Context())
				defer p.stop()
				for range requests {
					testkit.Check(t, p.add(l.request, nil))
				}
				testkit.Check(t, p.drain())
			})
		}
		if all.Wait(); !r.budget.TryAcquire(spareTasks) {
			t.Error("the pipelines have kept a part of the budget")
		}
		took = time.Since(began)
	})
	return took
}

func TestWindowFillsTheLink(t *testing.T) {
	for _, c := range []struct {
		transfer time.Duration
		most     int
	}{{time.Millisecond, maxWindow}, {4 * time.Millisecond, 4 * defaultWorkers}, {time.Second, 3 * defaultWorkers}} {
		for _, requests := range []int{1024, 10240} {
			l := &link{transfer: c.transfer}
			share := float64(requests) * c.transfer.Seconds() / l.run(t, 1, requests).Seconds()
			if t.Logf("%d requests of %v: %.2f of the link, with %d in flight", requests, c.transfer, share, l.most); share < 0.8 || l.most > c.most {
				t.Fail()
			}
		}
	}
}

func TestWindowOutlastsLateAnswers(t *testing.T) {
	const requests, late = 10_000, 1000
	l := &link{transfer: time.Millisecond, late: late}
	if took := l.run(t, 1, requests) - requests/late*time.Second; took > requests*l.transfer*5/4 {
		t.Errorf("apart from the late answers, the requests took %v", took)
	}
}

func TestPipelinesShareOneBudget(t *testing.T) {
	const pipelines = 10
	l := new(link)
	if l.run(t, pipelines, 1000); l.most <= pipelines*defaultWorkers+maxWindow || l.most > pipelines*defaultWorkers+spareTasks {
		t.Errorf("%d requests were in flight", l.most)
	}
}

// distant returns a process with the settings of production, whose requests each take a round trip.
func (g *rig) distant() *Repository {
	r, _ := g.metered()
	r.budget = semaphore.NewWeighted(spareTasks)
	r.store = memoryStore{g.memory, func(verb, _ string, apply func()) error {
		if verb != "page" { // the memory's pages are much shorter than S3's
			time.Sleep(roundTrip)
		}
		apply()
		return nil
	}}
	return r
}

// trips returns the longest chain of requests in an operation. It must run in a bubble.
func trips(t *testing.T, operation func() error) float64 {
	began := time.Now()
	testkit.Check(t, operation())
	return float64(time.Since(began) / roundTrip)
}

type largeMirror struct {
	*sparseMirror
	size int64
}

func (m largeMirror) Size() int64 { return m.size }

// tripsWith counts the serial round trips of each operation, for a volume with one changed page in each GiB.
func tripsWith(t *testing.T, shards int64) map[string]float64 {
	counts := map[string]float64{}
	synctest.Test(t, func(t *testing.T) {
		ctx, r, states := t.Context(), newRig(t, nil).distant(), []sparse{{}, {}}
		for shard := range shards {
			states[0][shard*shardChunks], states[1][shard*shardChunks] = fmt.Sprint("old ", shard), fmt.Sprint("new ", shard)
		}
		var made [2]Backup
		for n, name := range []string{"a full backup", "an incremental backup"} {
			s := snapshotOf(n)
			s.Size = shards * shardSize
			counts[name] = trips(t, func() (err error) {
				made[n], err = r.Create(ctx, s, &sparseSource{history: states, n: n}, CreateOptions{})
				return err
			})
		}
		// A load estimates its space first.
		estimate := func(m Mirror, o UpdateOptions) error {
			return r.Estimate(ctx, made[1].ID, m, o, &Estimate{Unit: shardSize})
		}
		standby, restored := largeMirror{&sparseMirror{content: maps.Clone(states[0]), writesLeft: 1 << 20}, shards * shardSize}, sparse{}
		counts["a standby's round"] = trips(t, func() error {
			testkit.Check(t, estimate(standby, UpdateOptions{Base: made[0].ID}))
			return r.Update(ctx, made[1].ID, standby, UpdateOptions{Base: made[0].ID})
		})
		counts["a restore"] = trips(t, func() error {
			testkit.Check(t, estimate(nil, UpdateOptions{}))
			return r.Restore(ctx, made[1].ID, restored.sink(), RestoreOptions{})
		})
		counts["a verification"] = trips(t, func() error { _, err := r.Verify(ctx, made[1].ID, nil); return err })
		counts["the first read of an attached backup"] = trips(t, func() error {
			reader := testkit.Must(r.OpenReader(ctx, made[1].ID, NewReadCache()))
			defer reader.Close()
			return reader.ReadAt(make([]byte, blockSize), (shards-1)*shardSize)
		})
		if !maps.Equal(standby.content, states[1]) || !maps.Equal(restored, states[1]) {
			t.Error("the standby or the restored volume differs")
		}
	})
	return counts
}

func TestSerialRoundTripsPerGiB(t *testing.T) {
	t.Parallel()
	small, large := int64(20), int64(200)
	if soak() {
		small, large = 200, 2000
	}
	few, many := tripsWith(t, small), tripsWith(t, large)
	for operation := range few {
		each := (many[operation] - few[operation]) / float64(large-small)
		if t.Logf("%s: %.0f trips with %d GiB, %.0f with %d: %.2f for each further GiB", operation, few[operation], small, many[operation], large, each); each > 0.2 {
			t.Fail()
		}
	}
}

// A backup of scattered changes nearly always has the upload of an index in flight.
func TestCanceledBackupSavesSeveralShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards, done = 100, 60
		r, s, content := newRig(t, nil).distant(), snapshotOf(0), sparse{}
		for shard := range int64(shards) {
			content[shard*shardChunks] = fmt.Sprint(shard)
		}
		s.Size, r.checkpointEvery = shards*shardSize, maxSnapshotSize
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		_, err := r.Create(ctx, s, &sparseSource{history: []sparse{content}}, CreateOptions{Progress: func(p Progress) error {
			if p.Data == done*chunkSize {
				cancel()
			}
			return nil
		}})
		expectError(t, err, context.Canceled)
		source := &sparseSource{history: []sparse{content}}
		b := testkit.Must(r.Create(t.Context(), s, source, CreateOptions{}))
		if expectContent(t, r, b.ID, content); source.reads.Load() > shards-done {
			t.Errorf("the resumed backup read %d chunks", source.reads.Load())
		}
	})
}

// The processes have the settings of production, so a kill finds several shards and indexes in flight.
func TestKilledBackupOfManyShardsResumes(t *testing.T) {
	t.Parallel()
	const shards = 12
	g, states := newRig(t, nil), []sparse{{}, {}}
	for chunk := int64(0); chunk < shards*shardChunks; chunk += shardChunks / 2 {
		states[0][chunk], states[1][chunk+chunk/shardChunks%3] = fmt.Sprint("old ", chunk), fmt.Sprint("new ", chunk)
	}
	create := func(r *Repository, n int) (Backup, error) {
		s := snapshotOf(n)
		s.Size = shards * shardSize
		return r.Create(t.Context(), s, &sparseSource{history: states, n: n}, CreateOptions{})
	}
	g.template.workers, g.template.budget, g.template.checkpointEvery = defaultWorkers, processBudget, 3*chunkSize
	base := testkit.Must(create(g.process(nil), 0))
	everyRequest(g, kill, func(g *rig, h hook) {
		_, _ = create(g.process(h), 1)
		g.delete(base.ID)
		// A resumed backup would repair a missing index, and so hide the fault.
		for _, b := range slices.DeleteFunc(g.list(), Backup.Good) {
			r := g.process(nil)
			k := testkit.Must(r.load(t.Context(), idOf(b)))
			saved, _ := r.readCheckpoint(t.Context(), k)
			for shard, e := range saved.root {
				testkit.Must(r.readShard(t.Context(), k.id.group, shard, e.ref, k.Size))
			}
		}
		expectContent(t, g.process(nil), testkit.Must(create(g.process(nil), 1)).ID, states[1])
	})
}
