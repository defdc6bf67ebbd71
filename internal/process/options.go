package process

import (
	"cmp"
	"io"
	"log/slog"
	"os"
	"time"

	"golang.org/x/term"

	"github.com/gabion-storage/gabion/internal/daemon"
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

// Logger returns a logger with the configured level and format.
func (c *Options) Logger(to io.Writer) (*slog.Logger, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(c.LogLevel)); err != nil {
		return nil, err
	}
	return daemon.NewLogger(to, c.LogFormat == "text" || c.LogFormat == "auto" && IsTerminal(to), level), nil
}

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
