// Package tool runs external programs, such as mkfs and cryptsetup. It returns the errors of
// os/exec, which each caller translates into its own sentinels and remedies.
//
// The node plugin starts every child process here, so that Relocate applies to all of them.
package tool

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"syscall"

	"github.com/gabion-storage/gabion/internal/wait"
)

// Command describes one run of a program. It runs in the C locale, so that its output can be parsed.
type Command struct {
	Program string // a path, or a name in PATH
	Name    string // argv[0]; Program by default
	Args    []string
	Env     []string   // additional variables
	Stdin   []byte     // nil means /dev/null
	Files   []*os.File // become descriptors 3 and up; the program inherits their locks

	// MergeOutput sends standard output to Output.Stderr.
	MergeOutput bool
	// OwnGroup protects the program from signals to this process's group.
	OwnGroup bool
	// DiesWithParent sends the program SIGKILL when this process dies.
	DiesWithParent bool
	// WatchesParent means that the program exits by itself after this process, so that Relocate need
	// not imply DiesWithParent.
	WatchesParent bool
	// Namespaces holds the CLONE_NEW flags of the namespaces to create for the program.
	Namespaces uintptr
}

// Output is what a program wrote, even if it failed.
type Output struct {
	Stdout []byte
	Stderr string // at most the first and the last keptBytes
}

// Run starts the program in the namespaces of the calling thread, and waits for it.
func (c Command) Run() (Output, error) { return c.run(context.Background(), func() {}) }

// RunContext is Run from another goroutine. When ctx ends, it kills the program and returns without
// waiting for it, because a program that is blocked on a hung device does not exit. It does
// not use Files after it returns.
func (c Command) RunContext(ctx context.Context) (Output, error) {
	var out Output
	var err error
	started := make(chan struct{})
	if !wait.For(ctx, func() { out, err = c.run(ctx, func() { close(started) }) }) {
		<-started
		return Output{}, ctx.Err()
	}
	if err != nil {
		return out, cmp.Or(ctx.Err(), err)
	}
	return out, nil
}

// run calls started once the program has started or has failed to.
func (c Command) run(ctx context.Context, started func()) (Output, error) {
	var stdout bytes.Buffer
	var stderr headAndTail
	cmd := c.prepare(ctx)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if c.MergeOutput {
		cmd.Stdout = &stderr
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := c.start(cmd)
	started()
	if err == nil {
		err = cmd.Wait()
	}
	return Output{Stdout: stdout.Bytes(), Stderr: string(stderr.kept)}, err
}

func (c Command) prepare(ctx context.Context) *exec.Cmd {
	cmd := exec.CommandContext(ctx, c.Program, c.Args...)
	cmd.Args[0] = cmp.Or(c.Name, c.Program)
	cmd.Env = append(append(os.Environ(), "LC_ALL=C"), c.Env...)
	if c.Stdin != nil {
		cmd.Stdin = bytes.NewReader(c.Stdin)
	}
	cmd.ExtraFiles = slices.Clone(c.Files)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: c.OwnGroup, Cloneflags: c.Namespaces}
	return cmd
}

// ExitCode returns the exit code that the error of a run stands for, which is 0 for nil. exited is
// false if the program did not start or was killed.
func ExitCode(err error) (code int, exited bool) {
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.Exited() {
		return exit.ExitCode(), true
	}
	return 0, err == nil
}

// keptBytes bounds a program's messages: e2fsck can print a line for every inode.
const keptBytes = 4096

// headAndTail is a writer that keeps the first and the last keptBytes.
type headAndTail struct{ kept []byte }

func (w *headAndTail) Write(p []byte) (int, error) {
	if w.kept = append(w.kept, p...); len(w.kept) > 2*keptBytes {
		w.kept = append(w.kept[:keptBytes], w.kept[len(w.kept)-keptBytes:]...)
	}
	return len(p), nil
}

// Process is a running program. The caller must close both pipes.
type Process struct {
	PID    int
	Stdin  *os.File
	Stdout *os.File // stays readable after the exit

	exited chan struct{}
	err    error
}

// Start starts the program with pipes for its standard input and output, and discards its standard
// error. It ignores Stdin and MergeOutput.
func (c Command) Start() (*Process, error) {
	theirInput, input, inErr := os.Pipe()
	output, theirOutput, outErr := os.Pipe()
	defer theirInput.Close()
	defer theirOutput.Close()
	p := &Process{Stdin: input, Stdout: output, exited: make(chan struct{})}
	cmd := c.prepare(context.Background())
	cmd.Stdin, cmd.Stdout = theirInput, theirOutput
	err := errors.Join(inErr, outErr)
	if err == nil {
		started := make(chan error)
		go func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			started <- c.start(cmd)
			p.err = cmd.Wait() // returns at once after a failed start
			close(p.exited)
		}()
		err = <-started
	}
	if err != nil {
		_, _ = input.Close(), output.Close()
		return nil, err
	}
	p.PID = cmd.Process.Pid
	return p, nil
}

// Wait waits for the program to exit. Calling it is optional.
func (p *Process) Wait() error {
	<-p.exited
	return p.err
}
