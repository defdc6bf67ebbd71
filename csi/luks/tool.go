package luks

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/tool"
)

// The paths at which a tool reads the passphrases of its command.
const (
	firstKey  = "/proc/self/fd/3"
	secondKey = "/proc/self/fd/4"
)

// Exit codes of cryptsetup.
const (
	exitInvalid  = 1 // also: the device has no valid header
	exitWrongKey = 2
)

// toolError reports a tool's non-zero exit code. It wraps block.ErrIO.
type toolError struct {
	command string
	code    int
	output  string
}

func (e *toolError) Error() string {
	return fmt.Sprintf("%s: %.400s (exit code %d)", e.command, e.output, e.code)
}

func (*toolError) Unwrap() error { return block.ErrIO }

func exitedWith(err error, code int) bool {
	exit, ok := errors.AsType[*toolError](err)
	return ok && exit.code == code
}

// command is one run of cryptsetup or dmsetup.
type command struct {
	tool  string
	args  []string     // the action comes first
	keys  []passphrase // readable at firstKey and secondKey
	input []byte       // its standard input
	lock  *os.File     // stays open until the tool exits; may be nil
}

// run waits for the tool and returns its standard output.
func (c command) run() ([]byte, error) {
	cmd := tool.Command{
		Program: c.tool, Args: c.args, Env: []string{"DM_DISABLE_UDEV=1"}, Stdin: c.input,
		OwnGroup: true, DiesWithParent: true,
	}
	for _, p := range c.keys {
		pipe, err := pipeOf(p)
		if err != nil {
			return nil, c.explain(err, "")
		}
		defer pipe.Close()
		cmd.Files = append(cmd.Files, pipe)
	}
	if c.lock != nil {
		cmd.Files = append(cmd.Files, c.lock)
	}
	out, err := cmd.Run()
	return out.Stdout, c.explain(err, out.Stderr)
}

func (c command) explain(err error, stderr string) error {
	name := c.tool + " " + c.args[0]
	code, exited := tool.ExitCode(err)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, exec.ErrNotFound):
		return fmt.Errorf("%w: this host has no %s: install cryptsetup-bin and dmsetup", block.ErrPrecondition, c.tool)
	case exited:
		return &toolError{name, code, strings.Join(strings.Fields(stderr), " ")}
	}
	return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, name, err)
}

// pipeOf returns the read end of a pipe that holds the passphrase.
func pipeOf(p passphrase) (*os.File, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer w.Close()
	if _, err := w.WriteString(string(p)); err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return r, nil
}
