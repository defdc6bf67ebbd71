package tool

import (
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
)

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
