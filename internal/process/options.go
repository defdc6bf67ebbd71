package process

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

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

// ErrUsage marks an error in the command line, which exits with code 2.
var ErrUsage = errors.New("usage")

// Usagef formats an error that wraps ErrUsage.
func Usagef(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrUsage, fmt.Errorf(format, args...))
}

// CheckServers validates a comma-separated list of HOST:PORT addresses.
func CheckServers(flag, list string) error {
	for address := range strings.SplitSeq(list, ",") {
		_, port, err := net.SplitHostPort(strings.TrimSpace(address))
		if n, notPort := strconv.ParseUint(port, 10, 16); err != nil || notPort != nil || n == 0 {
			return Usagef("%s %.60q: must be HOST:PORT of a server's metadata API, such as 10.0.0.1:7400, or a comma-separated list of them", flag, list)
		}
	}
	return nil
}

// MaxText is the longest text, in bytes, that the metadata service accepts in a report.
const MaxText = 1024

// CheckPath refuses a path that the metadata service would not accept.
func CheckPath(flag, path string) error {
	if len(path) > MaxText || !utf8.ValidString(path) {
		return Usagef("%s %.60q: a path must be valid UTF-8 of at most %d bytes", flag, path, MaxText)
	}
	return nil
}

// CheckName refuses a node or rack name that would be ambiguous in tables and messages.
func CheckName(flag, name string, limit int) error {
	bad := func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) || r == ',' }
	if name == "" || len(name) > limit || !utf8.ValidString(name) || strings.ContainsFunc(name, bad) {
		return Usagef("%s %.60q: a name must be 1 to %d bytes of printable characters, without spaces or commas", flag, name, limit)
	}
	return nil
}
