// Package progress shows how far long work has come.
package progress

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
)

const (
	PollInterval   = 500 * time.Millisecond
	lineInterval   = 5 * time.Second // between two lines of progress, without a terminal
	redrawInterval = 100 * time.Millisecond
)

// Display shows a bar on a terminal, and occasional lines elsewhere.
type Display struct {
	Out      io.Writer
	Terminal bool
	line     string // the last one shown
	shownAt  time.Time
	dueAt    time.Time
	Reason   string // the last one explained
}

// New returns a display that writes to out.
func New(out io.Writer) Display {
	return Display{Out: out, Terminal: process.IsTerminal(out)}
}

// Postpone delays the first line, so that short work prints nothing without a terminal.
func (p *Display) Postpone() { p.shownAt = time.Now() }

// Due limits how often a caller with frequent reports calls Update.
func (p *Display) Due() bool {
	if time.Now().Before(p.dueAt) {
		return false
	}
	p.dueAt = time.Now().Add(redrawInterval)
	return true
}

// Follow polls background work, such as a "drain", until it is done. It outlasts outages of the
// metadata service.
func (p *Display) Follow(ctx context.Context, work string, poll func(context.Context) (done bool, err error)) error {
	defer p.Clear()
	for ; ctx.Err() == nil; wait.Sleep(ctx, PollInterval) {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		done, err := poll(call)
		cancel()
		switch {
		case err == nil && done:
			return nil
		case err == nil, ctx.Err() != nil:
		case apiclient.Transient(err):
			p.Explain("The metadata service does not answer.")
		default:
			return err
		}
	}
	return fmt.Errorf("%w: the %s continues in the background; repeat the command to resume", Stopped(ctx), work)
}

// StopError says why the context of a command has ended, in the user's terms. It wraps the
// context's error, which decides the error code.
type StopError struct{ cause error }

// Stopped returns the StopError of a context that has ended.
func Stopped(ctx context.Context) error { return StopError{ctx.Err()} }

func (e StopError) Unwrap() error { return e.cause }

func (e StopError) Error() string {
	if errors.Is(e.cause, context.Canceled) {
		return "interrupted"
	}
	return "--timeout has passed"
}

// Update shows one of the two forms of the present state.
func (p *Display) Update(bar, line string) {
	switch {
	case p.Terminal:
		p.Clear()
		fmt.Fprint(p.Out, bar)
	case line != p.line && time.Since(p.shownAt) >= lineInterval:
		p.line, p.shownAt = line, time.Now()
		fmt.Fprintln(p.Out, line)
	}
}

// Explain prints why the work waits, unless it has just done so. An empty reason ends the wait.
func (p *Display) Explain(reason string) {
	if reason != "" && reason != p.Reason {
		p.Clear()
		fmt.Fprintln(p.Out, "waiting:", reason)
	}
	p.Reason = reason
}

// Clear erases the bar.
func (p *Display) Clear() {
	if p.Terminal {
		fmt.Fprint(p.Out, "\r\x1b[K")
	}
}

// Bar draws a bar, followed by its percentage.
func Bar(done, total int64) string {
	const width = 24
	filled := int(width * Percent(done, total) / 100)
	return fmt.Sprintf("%s%s %3d%%", strings.Repeat("█", filled), strings.Repeat("░", width-filled), Percent(done, total))
}

// Percent is at most 100, and accepts a total of 0.
func Percent(done, total int64) int64 { return min(100*done/max(total, 1), 100) }
