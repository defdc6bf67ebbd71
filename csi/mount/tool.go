package mount

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/tool"
)

// packages returns the distribution package that provides a tool.
func packages(program string) string {
	switch program {
	case "mkfs.ext4", "e2fsck", "resize2fs":
		return "e2fsprogs"
	case "mkfs.xfs", "xfs_growfs":
		return "xfsprogs"
	}
	return "util-linux"
}

// outcome is the result of running a tool.
type outcome struct {
	code int    // its exit code
	text string // the end of its output, on one line
}

// run runs a tool to completion. An error means that it did not start or was killed.
func run(program string, args ...string) (outcome, error) {
	// A signal to the plugin's group must not interrupt a repair.
	out, err := tool.Command{Program: program, Args: args, MergeOutput: true, OwnGroup: true}.Run()
	code, exited := tool.ExitCode(err)
	o := outcome{code: code, text: oneLine(out.Stderr)}
	if !exited {
		return o, runError(program, err)
	}
	return o, nil
}

// mustRun is run for a tool whose only success is exit code 0. Its last argument is its object.
func mustRun(program string, args ...string) error {
	o, err := run(program, args...)
	if err == nil && o.code != 0 {
		err = fmt.Errorf("%w: %s %s: %s (exit code %d)", block.ErrIO, program, args[len(args)-1], o.text, o.code)
	}
	return err
}

// runError translates the error of a program that did not start or was killed.
func runError(program string, err error) error {
	switch exit, killed := errors.AsType[*exec.ExitError](err); {
	case errors.Is(err, exec.ErrNotFound):
		return fmt.Errorf("%w: this host has no %s: install %s", block.ErrUnsupported, program, packages(program))
	case killed:
		return fmt.Errorf("%w: %s was terminated (%s): retry the call", block.ErrUnavailable, program, exit)
	}
	return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, program, err)
}

// oneLine returns the end of a tool's output as one line that fits an error message.
func oneLine(text string) string {
	text = strings.Join(strings.Fields(strings.ToValidUTF8(text, "?")), " ")
	const room = 400
	if len(text) > room {
		text = "…" + strings.ToValidUTF8(text[len(text)-room:], "")
	}
	return text
}
