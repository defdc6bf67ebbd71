package storagenode

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	freezeCheckInterval = 500 * time.Millisecond
	// shortestFreeze is the time after which a primary marks a silent replica out.
	shortestFreeze = 2 * time.Second
	keptFreezes    = 4
)

// freezeWatch notices when this process did not run for a while. The leader misses such a freeze if
// nothing waits for the server meanwhile, and a new leader knows of none.
type freezeWatch struct {
	mu      sync.Mutex
	checked time.Time
	ends    []time.Time // of the last keptFreezes, the oldest first
}

func (w *freezeWatch) run(ctx context.Context) {
	w.check(time.Now())
	wait.Every(ctx, freezeCheckInterval, func() { w.check(time.Now()) })
}

func (w *freezeWatch) check(now time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.checked.IsZero() && now.Sub(w.checked) >= freezeCheckInterval+shortestFreeze {
		w.ends = append(w.ends[max(0, len(w.ends)-keptFreezes+1):], now)
	}
	w.checked = now
}

// ages returns the nanoseconds since each of the last freezes ended, the oldest first.
func (w *freezeWatch) ages(now time.Time) (ages []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, end := range w.ends {
		ages = append(ages, int64(now.Sub(end)))
	}
	return ages
}
