package relay

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

// replacedAfter is the time without a reply after which the primary may have been replaced unawares.
const replacedAfter = 5 * time.Second

var errBroken = fmt.Errorf("the primary runs, but its connection has carried nothing for %v", alive.BrokenAfter)

// watchdog reads from a primary that sends keepalives, and fails when the connection should be
// given up. It ticks by the connection's read deadline, and only while a reply is due.
type watchdog struct {
	d        *device
	servers  *alive.Servers
	address  string
	replaced func(context.Context) bool

	received   bool         // since the last tick
	sample     stall.Sample // as of the last tick
	quiet      time.Time    // the last tick with input; zero while no reply is due
	silent     stall.Timer  // without input or a draining backlog, although keepalives are due
	unanswered stall.Timer  // without a reply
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
	w.sample = stall.SampleOf(w.d.conn.tcp)
	drained := w.sample.MovedSince(before)
	if drained {
		w.servers.Drained(w.address)
	}
	w.silent.Observe(drained || w.received || w.quiet.IsZero())
	switch {
	case w.received:
		w.servers.Heard(w.address)
		fallthrough
	case w.quiet.IsZero():
		w.received, w.quiet = false, time.Now()
	case w.servers.Dead(w.address, w.quiet):
		return alive.ErrSilent
	case w.silent.Elapsed() >= alive.BrokenAfter:
		return errBroken
	}
	if w.unanswered.Follow(w.d.replies.count); w.unanswered.Elapsed() < replacedAfter {
		return nil
	}
	w.unanswered.Reset()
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
		next = time.Now().Add(stall.Tick)
	} else {
		w.quiet = time.Time{}
		w.unanswered.Reset()
	}
	_ = d.conn.tcp.SetReadDeadline(next)
}

// watch starts the watchdog's ticks, unless they run. Called with mu held.
func (d *device) watch() {
	if d.watched && !d.watching {
		d.watching = true
		_ = d.conn.tcp.SetReadDeadline(time.Now().Add(stall.Tick))
	}
}
