package kubectl

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
)

// program is the user's, and is not part of the image.
const program = "kubectl"

// Run runs the line in a server's pod, and returns its exit code. An error is the plugin's own.
func (l *Line) Run(ctx context.Context, a *app.App) (int, error) {
	l.explainNamespace(a)
	if err := l.refuseLocal(); err != nil {
		return 0, err
	}
	p, err := l.findPod(ctx, a)
	if err != nil {
		return 0, err
	}
	if l.inPod {
		a.Notice(fmt.Sprintf("using pod %s on node %s", p, p.Spec.NodeName))
	}
	var flags []string
	if ownsTerminal(a) {
		flags = []string{"--stdin", "--tty"}
	} else if l.readsInput() {
		flags = []string{"--stdin"}
	}
	// Scripts expect the command's error on the last line, where kubectl would add its own.
	exit := &lastLine{to: a.Err, prefix: "command terminated with exit code "}
	cmd := l.exec(ctx, p, flags, l.remote...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, a.Out, exit
	err = cmd.Run()
	_, exited := exit.finish()
	switch {
	case ctx.Err() != nil:
		return 0, app.WithAdvice(ctx.Err(), fmt.Sprintf("The command may continue in pod %s", p))
	case err == nil || exited:
		return cmd.ProcessState.ExitCode(), nil
	case brokePipe(cmd.ProcessState):
		return 128 + int(unix.SIGPIPE), nil
	}
	return 0, fmt.Errorf("%w: kubectl failed (%v), and the command may or may not have finished in pod %s", block.ErrUnknown, err, p)
}

// brokePipe reports whether a process ended because its reader, such as head, had left.
func brokePipe(state *os.ProcessState) bool {
	if state == nil {
		return false
	}
	status, ok := state.Sys().(syscall.WaitStatus)
	return ok && status.Signal() == unix.SIGPIPE
}

// ownsTerminal reports whether the command is in the foreground, with no stream redirected. A terminal
// in the pod merges standard error into standard output, and changes the line ends.
func ownsTerminal(a *app.App) bool {
	foreground, err := unix.IoctlGetInt(unix.Stdin, unix.TIOCGPGRP)
	return err == nil && foreground == unix.Getpgrp() && process.IsTerminal(a.Out) && process.IsTerminal(a.Err)
}

func (l *Line) exec(ctx context.Context, p pod, flags []string, args ...string) *exec.Cmd {
	where := []string{"exec", "--namespace=" + p.Metadata.Namespace, p.Metadata.Name, "--container=" + container}
	return l.kubectl(ctx, slices.Concat(where, flags, []string{"--", "gabion"}, args)...)
}

func (l *Line) kubectl(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, program, slices.Concat(l.connection, args)...)
	cmd.Cancel = func() error { return cmd.Process.Signal(unix.SIGTERM) } // lets it restore the terminal
	cmd.WaitDelay = 2 * time.Second
	return cmd
}

// lastLine passes text on, except for a last line that starts with prefix. It delays only what may
// become such a line, so that a prompt appears at once.
type lastLine struct {
	to     io.Writer
	prefix string

	held    string
	midLine bool // the start of the current line has been passed on
}

func (w *lastLine) Write(p []byte) (int, error) {
	for piece := range bytes.Lines(p) {
		if strings.HasSuffix(w.held, "\n") {
			w.release()
		}
		w.held += string(piece)
		if w.midLine || !strings.HasPrefix(w.held, w.prefix) && !strings.HasPrefix(w.prefix, w.held) {
			w.release()
		}
	}
	return len(p), nil
}

func (w *lastLine) release() {
	_, _ = io.WriteString(w.to, w.held) // a closed standard error must not end the command
	w.held, w.midLine = "", !strings.HasSuffix(w.held, "\n")
}

// finish returns the rest of the last line, if that has the prefix.
func (w *lastLine) finish() (rest string, found bool) {
	if rest, found = strings.CutPrefix(w.held, w.prefix); !found {
		w.release()
		return "", false
	}
	return strings.TrimSpace(rest), true
}
