package driver

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/internal/turns"
)

const (
	// turnTimeout is how long a call waits for its key before the caller must retry.
	turnTimeout = 5 * time.Second
	// maxInLine limits the calls that hold or wait for one key.
	maxInLine = 64
)

func newTurns() *turns.Set { return &turns.Set{MaxInLine: maxInLine} }

// takeTurn acquires key, and done releases it. It returns ErrPending on a timeout or if the line is
// full.
func takeTurn(ctx context.Context, set *turns.Set, key string) (done func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()
	if done, ok := set.Take(ctx, key); ok {
		return done, nil
	}
	return nil, ErrPending
}

const (
	// repeatWindow is how long repeats of a logged failure are suppressed.
	repeatWindow = time.Minute
	// maxRepeats bounds the failures that are remembered.
	maxRepeats = 512
)

// repeats tracks recently logged failures.
type repeats struct {
	mu   sync.Mutex
	told map[string]*repeat
}

type repeat struct {
	at    time.Time // when it was logged
	since int       // occurrences since then
}

func newRepeats() *repeats { return &repeats{told: map[string]*repeat{}} }

// seen reports whether to log a failure, and how often it occurred since it was last logged.
func (r *repeats) seen(what string) (since int, fresh bool) {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if known := r.told[what]; known != nil {
		if now.Sub(known.at) < repeatWindow {
			known.since++
			return 0, false
		}
		r.told[what] = &repeat{at: now}
		return known.since, true
	}
	if len(r.told) >= maxRepeats {
		maps.DeleteFunc(r.told, func(_ string, v *repeat) bool { return now.Sub(v.at) >= repeatWindow })
	}
	if len(r.told) >= maxRepeats {
		return 0, false // too many distinct failures; the oldest entries expire soon
	}
	r.told[what] = &repeat{at: now}
	return 0, true
}
