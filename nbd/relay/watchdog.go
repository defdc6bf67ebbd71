package relay

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/tcpwatch"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

// The watchdog counts ticks instead of elapsed time, so that a stall of the relay itself is not
// mistaken for a failed primary.
const (
	brokenTicks  = int(alive.BrokenAfter / alive.Tick) // without moving data, although keepalives are due
	stalledTicks = int(5 * time.Second / alive.Tick)   // without a reply: the primary may have been replaced unawares
)

var errBroken = fmt.Errorf("the primary runs, but its connection has carried nothing for %v", alive.BrokenAfter)

// watchdog reads from a primary that sends keepalives, and fails when the connection should be
// given up. It ticks by the connection's read deadline, and only while a reply is due.
type watchdog struct {
	d        *device
	servers  *alive.Servers
	address  string
	replaced func(context.Context) bool

	received bool            // since the last tick
	sample   tcpwatch.Sample // as of the last tick
	quiet    time.Time       // the last tick with input; zero while no reply is due
	silent   int             // ticks without input or a draining backlog
	stalled  int             // ticks since the last reply
	answered uint64          // replies as of the last tick
}

// Read implements io.Reader.
func (w *watchdog) Read(p []byte) (int, error) {
	for {
		n, err := w.d.conn.Read(p)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			w.received = true
			return n, err
		}
		if err := w.check(); err != nil {
			return 0, err
		}
		w.rearm()
	}
}

func (w *watchdog) check() error {
	before := w.sample
	w.sample = tcpwatch.Of(w.d.conn.tcp)
	if w.silent++; w.sample.MovedSince(before) {
		w.servers.Drained(w.address)
		w.silent = 0
	}
	switch {
	case w.received:
		w.servers.Heard(w.address)
		fallthrough
	case w.quiet.IsZero():
		w.received, w.quiet, w.silent = false, time.Now(), 0
	case w.servers.Dead(w.address, w.quiet):
		return alive.ErrSilent
	case w.silent >= brokenTicks:
		return errBroken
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
		return alive.ErrReplaced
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
		next = time.Now().Add(alive.Tick)
	} else {
		w.quiet, w.stalled = time.Time{}, 0
	}
	_ = d.conn.tcp.SetReadDeadline(next)
}

// watch starts the watchdog's ticks, unless they run. Called with mu held.
func (d *device) watch() {
	if d.watched && !d.watching {
		d.watching = true
		_ = d.conn.tcp.SetReadDeadline(time.Now().Add(alive.Tick))
	}
}
