package process

import (
	"cmp"
	"io"
	"log/slog"
	"os"
	"time"

	"golang.org/x/term"
)

// Options holds the settings that `gabion server`, `gabion csi` and `gabion attachd` share.
type Options struct {
	Node, Rack          string
	LogLevel, LogFormat string
	Grace               time.Duration
	Version             string // empty: taken from the build information
	Tuning              Tuning
}

// Tuning holds the functions that change the whole process and may re-execute it. A nil function is
// skipped, so that tests can run several programs in one process.
type Tuning struct {
	StayAwake            func() error
	Harden, HardenRunner func() []error
	IsolateChildren      func(warn func(error))
}

// Complete defaults the node name and validates the options.
func (c *Options) Complete() (err error) {
	if c.Node, err = NodeName(c.Node); err != nil {
		return err
	}
	if err := cmp.Or(CheckName("--node", c.Node, 253), CheckName("--rack", c.Rack, 128)); err != nil {
		return err
	}
	if c.Grace <= 0 {
		return Usagef("--grace %v: must be positive", c.Grace)
	}
	return nil
}

// Logger returns a logger with the configured level and format. The format auto is text for a person
// at a terminal, and JSON for a collector.
func (c *Options) Logger(to io.Writer) (*slog.Logger, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(c.LogLevel)); err != nil {
		return nil, err
	}
	o := &slog.HandlerOptions{Level: level}
	if c.LogFormat == "text" || c.LogFormat == "auto" && IsTerminal(to) {
		return slog.New(slog.NewTextHandler(to, o)), nil
	}
	return slog.New(slog.NewJSONHandler(to, o)), nil
}

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
