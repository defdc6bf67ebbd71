package consensus

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
)

// logger passes the library's log lines on to slog. A warning that repeats
// (a peer that is down is one every heartbeat) passes once per interval. One that routine
// work causes too is only information, until it has lasted for a while.
type logger struct {
	hclog.Logger // a null logger, for the methods that the libraries do not call

	to         *slog.Logger
	args       []any
	logLimiter *logLimiter
}

func newLogger(to *slog.Logger, name string) hclog.Logger {
	return &logger{Logger: hclog.NewNullLogger(), to: to.With("component", name), logLimiter: &logLimiter{seen: map[string]seen{}}}
}

// logLimiter remembers the warnings of the last interval. Messages are constants of
// the library, so there are few; the bound is for safety only.
type logLimiter struct {
	mu     sync.Mutex
	seen   map[string]seen
	series map[string]recurrence // of transient messages
}

type seen struct {
	at         time.Time
	suppressed int
}

const (
	quietInterval = 10 * time.Second
	quietMessages = 256
)

// pass reports whether msg may be logged, and how often it was not since it last was.
func (q *logLimiter) pass(msg string, now time.Time) (bool, int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	s, ok := q.seen[msg]
	if ok && now.Sub(s.at) < quietInterval {
		s.suppressed++
		q.seen[msg] = s
		return false, 0
	}
	if len(q.seen) >= quietMessages {
		clear(q.seen)
	}
	q.seen[msg] = seen{at: now}
	return true, s.suppressed
}

func level(l hclog.Level) slog.Level {
	switch {
	case l >= hclog.Error:
		return slog.LevelError
	case l == hclog.Warn:
		return slog.LevelWarn
	case l == hclog.Info:
		return slog.LevelInfo
	default:
		return slog.LevelDebug
	}
}

// Log implements hclog.Logger.
func (l *logger) Log(lv hclog.Level, msg string, args ...any) {
	to := level(lv)
	if !l.to.Enabled(context.Background(), to) {
		return
	}
	if to >= slog.LevelWarn {
		if isTransient(msg) && !l.logLimiter.lasts(seriesOf(msg, args), time.Now()) {
			to = slog.LevelInfo
		}
		ok, suppressed := l.logLimiter.pass(to.String()+msg, time.Now())
		if !ok {
			return
		}
		if suppressed > 0 {
			args = append(slices.Clip(args), "suppressed", suppressed)
		}
	}
	l.to.Log(context.Background(), to, msg, attributes(append(slices.Clip(l.args), args...))...)
}

// attributes turns hclog's pairs into slog's: a Format value is a printf, "error" is our "err".
func attributes(args []any) []any {
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] == "error" {
			args[i] = "err"
		}
		if f, ok := args[i+1].(hclog.Format); ok && len(f) > 0 {
			args[i+1] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	return args
}

func (l *logger) Trace(msg string, args ...any) { l.Log(hclog.Trace, msg, args...) }
func (l *logger) Debug(msg string, args ...any) { l.Log(hclog.Debug, msg, args...) }
func (l *logger) Info(msg string, args ...any)  { l.Log(hclog.Info, msg, args...) }
func (l *logger) Warn(msg string, args ...any)  { l.Log(hclog.Warn, msg, args...) }
func (l *logger) Error(msg string, args ...any) { l.Log(hclog.Error, msg, args...) }

func (l *logger) With(args ...any) hclog.Logger {
	c := *l
	c.args = append(slices.Clip(l.args), args...)
	return &c
}

// Named implements hclog.Logger. Log lines name only the component.
func (l *logger) Named(string) hclog.Logger { return l }

const (
	// transientFor is how long a transient message must recur before it is logged as a warning or
	// an error. A restart or an election ends well within it.
	transientFor = time.Minute
	// transientGap ends a series. It exceeds the library's longest back-off of about 10 s.
	transientGap = 20 * time.Second
)

// isTransient reports whether the Raft libraries also log a message during routine work: when a
// server joins, stops or hands over the leadership.
func isTransient(msg string) bool {
	return slices.ContainsFunc([]string{
		// A peer is stopped, or this server is stopping.
		"failed to contact", "failed to heartbeat to", "failed to appendEntries to", "failed to make requestVote RPC",
		"failed to pipeline appendEntries", "failed to start pipeline replication to", "failed to decode incoming command",
		"failed to flush response", "failed to accept connection",
		// A follower catches up.
		"appendEntries rejected", "failed to get previous log", "previous log term mis-match", "clearing log suffix",
		// The leader changes.
		"heartbeat timeout reached", "Election timeout reached", "rejecting vote request", "rejecting pre-vote request",
		"peer has newer term", "new leader elected", "no known peers", "not part of stable configuration",
		"Failed to reconcile current state", "failed to add raft", "failed to demote raft peer", "failed to remove raft server",
		"Failed to prune dead servers", "Error when computing next state", "failed to get raft configuration",
	}, func(prefix string) bool { return strings.HasPrefix(msg, prefix) })
}

// seriesOf identifies a message and the peer that it is about, so that the restarts of several
// servers do not add up to one lasting problem.
func seriesOf(msg string, args []any) string {
	if len(args) >= 2 && (args[0] == "peer" || args[0] == "server-id" || args[0] == "target") {
		return fmt.Sprint(msg, args[1])
	}
	return msg
}

// lasts records a transient message, and reports whether it has recurred for transientFor.
func (q *logLimiter) lasts(series string, now time.Time) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.series == nil || len(q.series) >= quietMessages {
		q.series = map[string]recurrence{}
	}
	r := q.series[series]
	if now.Sub(r.last) > transientGap {
		r.first = now
	}
	r.last = now
	q.series[series] = r
	return now.Sub(r.first) >= transientFor
}

// recurrence is the time span of a series of equal messages.
type recurrence struct{ first, last time.Time }
