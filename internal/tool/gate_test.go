package tool

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestRelocatedProgramsBehaveAlike(t *testing.T) {
	defer relocation.move.Store(nil)
	Relocate(func(int) {})
	t.Run("options", TestOptions)
	t.Run("exit code", TestExitCode)
	t.Run("cancellation", TestCancellationKillsWithoutWaiting)
	if _, err := (Command{Program: "/gabion/missing"}).Start(); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing path: %v", err)
	}
	if _, err := (Command{Program: "gabion-missing"}).Start(); !errors.Is(err, exec.ErrNotFound) {
		t.Errorf("a missing name: %v", err)
	}
}

func TestProgramRunsOnlyAfterItsMove(t *testing.T) {
	defer relocation.move.Store(nil)
	moved := 0
	Relocate(func(pid int) {
		moved = pid
		if got, err := os.Readlink(fmt.Sprint("/proc/", pid, "/exe")); got != testkit.Must(os.Executable()) {
			t.Errorf("the child already runs %s: %v", got, err)
		}
	})
	out, err := shell(Command{}, "echo $$ $"+gateVariable+"; test ! -e /proc/$$/fd/3").Run()
	if err != nil || string(out.Stdout) != fmt.Sprintln(moved) {
		t.Errorf("process %d was moved, and the program said %q: %v", moved, out, err)
	}
}
