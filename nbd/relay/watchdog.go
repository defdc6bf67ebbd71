package relay

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
)

// The watchdog counts ticks instead of elapsed time, so that a stall of the relay itself is not
// mistaken for a failed primary.
const (
	tick         = relaywire.KeepaliveInterval
	silentTicks  = 4  // without a byte: the primary is frozen or unreachable
	stalledTicks = 10 // with keepalives only: the primary may have been replaced without knowing it
)

var (
	errSilent   = fmt.Errorf("the primary sent nothing for %v", silentTicks*tick)
	errReplaced = errors.New("another server is the primary now")
)

// watchdog reads from the primary of a resumable stream, and fails when the stream should try
// again. It ticks by the connection's read deadline, and only while a reply is due.
type watchdog struct {
	d        *device
	replaced func(context.Context) bool
	silent   int    // ticks since the last byte
	stalled  int    // ticks since the last reply
	answered uint64 // replies as of the last tick
}

// Read implements io.Reader.
func (w *watchdog) Read(p []byte) (int, error) {
	for {
		n, err := w.d.conn.Read(p)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			w.silent = 0
			return n, err
		}
		if err := w.check(); err != nil {
			return 0, err
		}
		w.rearm()
	}
}

func (w *watchdog) check() error {
	if w.silent++; w.silent > silentTicks { // the first tick may come right after a byte
		return errSilent
	}
	if w.stalled++; w.answered != w.d.replies.count {
		w.answered, w.stalled = w.d.replies.count, 0
	}
	if w.stalled < stalledTicks {
		return nil
	}
	w.stalled = 0
	ctx, cancel := context.WithTimeout(context.Background(), greetTime)
	defer cancel()
	if w.replaced(ctx) {
		return errReplaced
	}
	return nil
}

// rearm schedules the next tick, or leaves that to the next request if no reply is due.
func (w *watchdog) rearm() {
	d := w.d
	d.mu.Lock()
	defer d.mu.Unlock()
	var next time.Time
	if d.watching = len(d.sent) > 0 || d.replies.partial; d.watching {
		next = time.Now().Add(tick)
	} else {
		w.silent, w.stalled = 0, 0
	}
	_ = d.conn.tcp.SetReadDeadline(next)
}

// watch starts the ticks of a resumable stream, unless they run. Called with mu held.
func (d *device) watch() {
	if d.resumable && !d.watching {
		d.watching = true
		_ = d.conn.tcp.SetReadDeadline(time.Now().Add(tick))
	}
}
