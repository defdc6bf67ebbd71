package device

import "sync/atomic"

// Turn is a lock that is held across I/O. It is a channel, not a mutex, so that testing/synctest
// sees the waiters: the holder may be waiting for the fake clock.
type Turn chan struct{}

// NewTurn returns a turn that is not held.
func NewTurn() Turn { return make(Turn, 1) }

// Lock waits for the turn.
func (t Turn) Lock() { t <- struct{}{} }

// Unlock ends the turn.
func (t Turn) Unlock() { <-t }

// TryLock takes the turn if it is free.
func (t Turn) TryLock() bool {
	select {
	case t <- struct{}{}:
		return true
	default:
		return false
	}
}

// Rounds implements group commit: concurrent callers share one execution of an expensive operation,
// and executions never overlap. Each caller is covered by an execution that started after its call,
// and a caller that is already covered starts none.
type Rounds struct {
	begun atomic.Uint64 // executions started; incremented only with turn held

	turn Turn
	// Guarded by turn: the last finished execution and its result.
	done uint64
	err  error
}

// Do returns the result of the latest execution that started after the call.
func (r *Rounds) Do(run func() error) error {
	ticket := r.begun.Load() + 1 // the next execution to start
	r.turn.Lock()
	defer r.turn.Unlock()
	if r.done >= ticket {
		return r.err
	}
	n := r.begun.Add(1)
	r.err = run()
	r.done = n
	return r.err
}

// NewRounds returns rounds of which none has run.
func NewRounds() Rounds { return Rounds{turn: NewTurn()} }

// Between calls run while no execution is running.
func (r *Rounds) Between(run func() error) error {
	r.turn.Lock()
	defer r.turn.Unlock()
	return run()
}
