package cli

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/term"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// topPrinter appends each table or JSON line to the output.
type topPrinter struct {
	app     *app
	printed bool
	failing bool // the current outage has been reported
}

func (p *topPrinter) room() int { return defaultTopLimit }

func (p *topPrinter) show(v trafficView) error {
	p.failing = false
	if p.app.wantsJSON() {
		return writeJSON(p.app.out, v, "")
	}
	gap := choose(p.printed, "\n", "")
	p.printed = true
	_, err := fmt.Fprintf(p.app.out, "%s%s\n%s\n", gap, localTime(v.Time), strings.Join(v.lines(), "\n"))
	return err
}

func (p *topPrinter) outage(problem string) error {
	if !p.failing {
		fmt.Fprintln(p.app.err, "gabion:", problem)
	}
	p.failing = true
	return nil
}

// Control sequences of ANSI terminals.
const (
	enterAlternateScreen = "\x1b[?1049h"
	leaveAlternateScreen = "\x1b[?1049l"
	cursorHome           = "\x1b[H"
	eraseLine            = "\x1b[K"
	eraseBelow           = "\x1b[J"
	wrapOff              = "\x1b[?7l"
	wrapOn               = "\x1b[?7h"
)

// topScreen redraws a terminal's alternate screen, so that close restores the earlier content.
type topScreen struct {
	out     io.Writer
	size    func() (columns, rows int)
	sort    string
	entered bool
}

func canRedraw(out io.Writer) bool { return process.IsTerminal(out) && os.Getenv("TERM") != "dumb" }

// terminalSize returns a function that measures a terminal. A serial console has no known size.
func terminalSize(out io.Writer) func() (columns, rows int) {
	return func() (int, int) {
		if f, ok := out.(*os.File); ok {
			if columns, rows, err := term.GetSize(int(f.Fd())); err == nil && columns > 0 && rows > 0 {
				return columns, rows
			}
		}
		return 80, 24
	}
}

func (s *topScreen) room() int {
	_, rows := s.size()
	return min(rows, metapb.MaxTrafficVolumes)
}

func (s *topScreen) show(v trafficView) error { return s.draw(v.Time, v.lines()) }

func (s *topScreen) outage(problem string) error { return s.draw(time.Now(), []string{problem}) }

// draw replaces the screen's content with as much of the lines as fits. It cuts lines by runes, and
// turns wrapping off for those that are two columns wide.
func (s *topScreen) draw(at time.Time, lines []string) error {
	columns, rows := s.size()
	lines = append([]string{fmt.Sprintf("gabion top, %s, by %s. Ctrl-C quits.", localTime(at), s.sort), ""}, lines...)
	var frame strings.Builder
	frame.WriteString(choose(s.entered, "", enterAlternateScreen) + wrapOff + cursorHome)
	for _, line := range lines[:min(len(lines), rows-1)] { // the cursor rests on the last row
		fmt.Fprintf(&frame, "%s%.*s\n", eraseLine, columns, line)
	}
	s.entered = true
	_, err := io.WriteString(s.out, frame.String()+eraseBelow+wrapOn)
	return err
}

func (s *topScreen) close() {
	if s.entered {
		fmt.Fprint(s.out, leaveAlternateScreen)
	}
}
