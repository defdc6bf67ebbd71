package backup

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

var firstSeed = flag.Uint64("seed", 1, "the first seed of the seeded tests")

// waiting is a request that the scheduler has not let through yet.
type waiting struct {
	process int
	name    string
	apply   func()
	reply   chan error
}

// scheduler runs the requests of several processes one at a time, in an order that a seed decides.
type scheduler struct {
	*rig
	random *rand.Rand

	mu       sync.Mutex // guards the following
	queue    []waiting
	finished map[string]bool // backups that Create has reported
	doomed   map[string]bool // backups that some process has begun to delete
}

func TestInterleavedProcesses(t *testing.T) {
	seeds := uint64(15)
	if soak() {
		seeds = 3000
	}
	g := newRig(t, nil)
	g.create(0)
	g.check() // sets up the codec's channels outside the bubbles
	for seed := *firstSeed; seed < *firstSeed+seeds && !t.Failed(); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { // repeat it with -seed
			cryptotest.SetGlobalRandom(t, seed)
			synctest.Test(t, func(t *testing.T) {
				s := &scheduler{rig: g.fork(), random: rand.New(rand.NewPCG(seed, 0)), finished: map[string]bool{}, doomed: map[string]bool{}}
				s.t = t
				s.template.collectBatch = 5 + s.random.IntN(40)
				for process := range 4 {
					go s.act(process, rand.New(rand.NewPCG(seed, uint64(process+1))))
				}
				s.run()
				maps.DeleteFunc(s.finished, func(id string, _ bool) bool { return s.doomed[id] })
				s.check(slices.Collect(maps.Keys(s.finished))...)
				s.deleteAll()
			})
		})
	}
}

// run favors one process for a while, so that the others stay frozen for whole operations.
func (s *scheduler) run() {
	favorite, turnLength := 0, []int{3, 20, 60}[s.random.IntN(3)]
	for synctest.Wait(); ; synctest.Wait() {
		s.mu.Lock()
		if len(s.queue) == 0 {
			s.mu.Unlock()
			return
		}
		slices.SortFunc(s.queue, func(a, b waiting) int { return cmp.Or(a.process-b.process, cmp.Compare(a.name, b.name)) })
		i := slices.IndexFunc(s.queue, func(w waiting) bool { return w.process == favorite })
		if i < 0 || s.random.IntN(turnLength) == 0 {
			i = s.random.IntN(len(s.queue))
		}
		w := s.queue[i]
		s.queue, favorite = slices.Delete(s.queue, i, i+1), w.process
		s.mu.Unlock()

		fate := s.random.IntN(200)
		if fate != 0 {
			w.apply()
		}
		if fate <= 1 { // the request was lost, or its reply
			w.reply <- errInjected
		}
		close(w.reply)
	}
}

// act is one machine, with a wrong clock, that runs random operations.
func (s *scheduler) act(process int, random *rand.Rand) {
	r := s.process(func(verb, key string, apply func()) error {
		w := waiting{process, verb + key, apply, make(chan error, 1)}
		s.mu.Lock()
		s.queue = append(s.queue, w)
		s.mu.Unlock()
		return <-w.reply
	})
	skew := time.Duration(random.IntN(49)-24) * time.Hour
	r.now = func() time.Time { return time.Now().Add(skew) }
	for range 5 {
		err := s.operate(r, random)
		if err != nil && !errors.Is(err, errInjected) && !errors.Is(err, block.ErrNotFound) {
			s.t.Errorf("process %d: %v", process, err)
		}
	}
}

func (s *scheduler) operate(r *Repository, random *rand.Rand) error {
	ctx := context.Background()
	all, err := r.List(ctx, "volume")
	if err != nil {
		return err
	}
	note := func(set map[string]bool, id string) {
		s.mu.Lock()
		defer s.mu.Unlock()
		set[id] = true
	}
	choice := random.IntN(10)
	if choice < 5 || len(all) == 0 {
		source := sourceOf(random.IntN(len(history())))
		source.incomparable = random.IntN(4) == 0
		b, err := r.Create(ctx, snapshotOf(source.n), source, CreateOptions{Full: random.IntN(10) == 0})
		if err == nil {
			note(s.finished, b.ID)
		}
		return err
	}
	b := all[random.IntN(len(all))]
	if choice < 9 || b.State != Finished {
		note(s.doomed, b.ID)
		_, err := r.Delete(ctx, b.ID, nil)
		return err
	}
	got := sparse{}
	if err = r.Restore(ctx, b.ID, got.sink(), RestoreOptions{}); err == nil && !maps.Equal(got, history()[b.SnapshotID[0]-'0']) {
		return fmt.Errorf("backup %s of snapshot %s restores as %v", b.ID, b.SnapshotID, got)
	}
	return err
}
