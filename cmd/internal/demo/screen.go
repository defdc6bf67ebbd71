package demo

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
)

// screen prints one line per step. On a terminal it adds colour and live progress.
type screen struct {
	out      io.Writer
	terminal bool
}

func newScreen(out io.Writer) *screen { return &screen{out, process.IsTerminal(out)} }

func (s *screen) say(format string, args ...any) { fmt.Fprintf(s.out, format+"\n", args...) }

// step runs do, and prints the step's name, outcome, detail and duration.
func (s *screen) step(name string, do func() (detail string, err error)) error {
	if s.terminal {
		fmt.Fprintf(s.out, "  · %s\r", name)
	}
	begin := time.Now()
	detail, err := do()
	mark, colour := "✓", "\x1b[32m"
	if err != nil {
		mark, colour, detail = "✗", "\x1b[31m", "failed"
	}
	if s.terminal {
		fmt.Fprintf(s.out, "\r\x1b[K  %s%s\x1b[0m %-47s %s \x1b[2m%s\x1b[0m\n", colour, mark, name, detail, formatDuration(time.Since(begin)))
	} else {
		fmt.Fprintf(s.out, "  %s %-47s %s (%s)\n", mark, name, detail, formatDuration(time.Since(begin)))
	}
	return err
}

// formatDuration formats a duration with about three significant digits.
func formatDuration(d time.Duration) string {
	switch {
	case d < time.Millisecond:
		return d.Round(time.Microsecond).String()
	case d < time.Second:
		return d.Round(time.Millisecond).String()
	}
	return d.Round(10 * time.Millisecond).String()
}

// meter counts the bytes of a step that takes a while. Safe for concurrent use.
type meter struct {
	name  string
	size  int64
	begin time.Time

	mu      sync.Mutex
	bytes   int64
	display progress.Display // used only on a terminal
}

// warmUp delays the progress bar until its rate is meaningful.
const warmUp = 100 * time.Millisecond

func (s *screen) meter(name string, size int64) *meter {
	return &meter{name: name, size: size, begin: time.Now(), display: progress.New(s.out)}
}

func (m *meter) add(n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.bytes += n
	if m.display.Terminal && time.Since(m.begin) >= warmUp && m.display.Due() {
		m.display.Update(fmt.Sprintf("  · %s %s  %s", m.name, progress.Bar(m.bytes, m.size), m.throughput()), "")
	}
}

// done erases the bar and returns the throughput.
func (m *meter) done() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.display.Clear()
	return m.throughput()
}

func (m *meter) throughput() string {
	rate := float64(m.bytes) / max(time.Since(m.begin).Seconds(), 1e-6)
	return fmt.Sprintf("%s at %s/s", block.FormatSize(m.bytes), block.FormatSize(int64(rate)>>20<<20))
}
