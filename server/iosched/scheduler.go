// Package iosched decides how the reads, writes and syncs of a disk run: posted to the kernel, on
// the goroutine that starts them, or on a worker. See DESIGN.md.
package iosched

import (
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// Scheduler is the state that the replicas of one disk share. It is safe for concurrent use.
type Scheduler struct {
	reads, mutations, syncs verdict

	spawn func(task func())
	work  func() // runWorker, bound once so that starting it does not allocate

	mu        sync.Mutex
	ready     taskList // for the next worker that looks
	unsettled taskList // completed by workers
	workers   int      // that have begun to run
	// While a list is not empty, a goroutine that is not blocked is going to look at it: a worker that
	// is starting or between two tasks, or for unsettled also one that is gathering.
	starting, gathering bool
}

// New returns the Scheduler of a disk. spawn runs a task on another goroutine; if it is nil, each
// task gets a new one.
func New(spawn func(task func())) *Scheduler {
	if spawn == nil {
		spawn = func(task func()) { go task() }
	}
	s := &Scheduler{spawn: spawn}
	s.work = s.runWorker
	return s
}

// An operation is quick if it takes at most quickTime, plus quickTime for each quickBytes.
const (
	quickTime  = time.Millisecond
	quickBytes = 256 << 10
)

func quick(took time.Duration, bytes int64) bool {
	return took <= quickTime*time.Duration(1+bytes/quickBytes)
}

// verdict says whether one kind of operation is too slow on a disk for a batch to wait for it.
type verdict struct {
	slow  atomic.Bool
	stuck atomic.Int32 // batches that were handed off, and still wait
}

func (v *verdict) forbidsWaiting() bool { return v.slow.Load() || v.stuck.Load() > 0 }

// set writes only a change, so that the cores share the cache line.
func (v *verdict) set(slow bool) {
	if v.slow.Load() != slow {
		v.slow.Store(slow)
	}
}

// MaxWorkers bounds the goroutines that may block in the transfers of one replica, and in its syncs.
const MaxWorkers = 32

// share is a replica's use of the workers for one of the two.
type share struct {
	running int      // tasks that workers have, or are to take next
	waiting taskList // empty unless MaxWorkers are running
}

func (t *task) share() *share {
	if t.IO == nil {
		return &t.queue.syncs
	}
	return &t.queue.transfers
}

// put gives a task to the workers.
func (s *Scheduler) put(t *task) {
	s.mu.Lock()
	defer s.unlockAndWake()
	if own := t.share(); own.running == MaxWorkers {
		own.waiting.push(t)
	} else {
		own.running++
		s.ready.push(t)
	}
}

// unlockAndWake starts a worker if the lists would otherwise be left alone. One starts at a time, so
// a few workers execute many tasks that do not block, and each blocked one has a successor.
func (s *Scheduler) unlockAndWake() {
	wake := !s.starting && (s.ready.head != nil || s.unsettled.head != nil && !s.gathering)
	s.starting = s.starting || wake
	s.mu.Unlock()
	if wake {
		s.spawn(s.work)
	}
}

// runWorker is a worker. It exits when no task is ready.
func (s *Scheduler) runWorker() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.starting = false
	s.workers++
	s.settle()
	for t := s.ready.pop(); t != nil; t = s.ready.pop() {
		s.unlockAndWake()
		t.execute()
		s.mu.Lock()
		if s.finish(t); s.ready.head == nil {
			s.gather()
			s.settle()
		}
	}
	s.workers--
}

// finish passes the place of an executed task to the next one of its replica. Called with mu held.
func (s *Scheduler) finish(t *task) {
	s.unsettled.push(t)
	own := t.share()
	if next := own.waiting.pop(); next != nil {
		s.ready.push(next)
	} else {
		own.running--
	}
}

// gather lets other workers add their results: a yield costs less than a separate reply. Called with
// mu held, which it releases meanwhile.
func (s *Scheduler) gather() {
	if s.workers > 1 && !s.gathering {
		s.gathering = true
		s.mu.Unlock()
		runtime.Gosched()
		s.mu.Lock()
		s.gathering = false
	}
}

// settle settles the workers' results, unless a worker is gathering them. Called with mu held, which
// it releases meanwhile.
func (s *Scheduler) settle() {
	if s.gathering || s.unsettled.head == nil {
		return
	}
	list := s.unsettled
	s.unsettled = taskList{}
	s.mu.Unlock()
	for t := list.pop(); t != nil; t = list.pop() {
		t.Settle()
	}
	s.mu.Lock()
}
