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
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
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

// Self is the Program that runs this same binary.
const Self = "/proc/self/exe"

// gateVariable holds "DESCRIPTOR:PROGRAM". It makes this binary wait for a byte on the descriptor,
// and then become the program. The kernel cannot move a process that is exiting, and an exit can
// block, so a child must not run before it has been moved.
const gateVariable = "GABION_GATE"

// exitNotStarted is the exit code of a child that could not become its program. To fsck, the shell's
// 126 and 127 would mean a damaged file system.
const exitNotStarted = 128

// relocation is package-level state, because it must apply to every child of the process.
var relocation struct {
	move      atomic.Pointer[func(pid int)]
	inherited bool // this process was moved, so its children start outside too
}

// Relocate makes this process call move for each later child, before the child's program runs. No
// container runtime kills a child that has left its cgroup, so all then have DiesWithParent.
func Relocate(move func(pid int)) { relocation.move.Store(&move) }

// start starts a command. The kernel sends the parent-death signal when the starting thread exits,
// so the caller must stay on its thread until the command has exited.
func (c Command) start(cmd *exec.Cmd) error {
	move := relocation.move.Load()
	if c.DiesWithParent || (move != nil || relocation.inherited) && !c.WatchesParent {
		cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
	}
	if move == nil {
		return cmd.Start()
	}
	if _, err := exec.LookPath(c.Program); err != nil {
		return err
	}
	gate, opener, err := os.Pipe()
	if err != nil {
		return err
	}
	defer gate.Close()
	defer opener.Close()
	cmd.Env = append(cmd.Env, fmt.Sprintf("%s=%d:%s", gateVariable, 3+len(cmd.ExtraFiles), cmd.Path))
	cmd.Path, cmd.ExtraFiles = Self, append(cmd.ExtraFiles, gate)
	if err := cmd.Start(); err != nil {
		return err
	}
	(*move)(cmd.Process.Pid)
	_, _ = opener.Write([]byte{0}) // after an error, the child exits with exitNotStarted
	return nil
}

// This runs before the init functions that serve as children, because their packages import this
// one. It also runs on the main thread, the only one that has the parent-death signal.
func init() {
	if gate := os.Getenv(gateVariable); gate != "" {
		if err := passGate(gate); err != nil {
			fmt.Fprintf(os.Stderr, "cannot start %s: %v\n", os.Args[0], err)
			os.Exit(exitNotStarted)
		}
		relocation.inherited = true
	}
}

// passGate returns nil only if the program is this binary.
func passGate(variable string) error {
	descriptor, program, _ := strings.Cut(variable, ":")
	fd, err := strconv.Atoi(descriptor)
	if err != nil {
		return err
	}
	gate := os.NewFile(uintptr(fd), gateVariable)
	if _, err := gate.Read(make([]byte, 1)); err != nil {
		return err
	}
	_, _ = gate.Close(), os.Unsetenv(gateVariable)
	if program == Self {
		return nil
	}
	return syscall.Exec(program, os.Args, os.Environ())
}
