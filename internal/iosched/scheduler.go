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
	spawn            func(task func())
	transfers, syncs verdict
	workers          atomic.Int32 // of all replicas, including those that only sync
	tasks            sync.Pool    // of *task
}

// New returns the Scheduler of a disk. spawn runs a task on another goroutine; if it is nil, each
// task gets a new one.
func New(spawn func(task func())) *Scheduler {
	if spawn == nil {
		spawn = func(task func()) { go task() }
	}
	return &Scheduler{spawn: spawn}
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
type verdict struct{ slow atomic.Bool }

// set writes only a change, so that the cores share the cache line.
func (v *verdict) set(slow bool) {
	if v.slow.Load() != slow {
		v.slow.Store(slow)
	}
}

// startWorker runs a task, and then the queue of its replica, on another goroutine.
func (s *Scheduler) startWorker(t *task) {
	s.workers.Add(1)
	s.spawn(t.work)
}
