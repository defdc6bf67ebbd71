// Package iosched decides how the reads, writes and syncs of a disk run: posted to the kernel, on
// the goroutine that starts them, or on a worker. See DESIGN.md.
package iosched

import (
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
