package child

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"
	"unsafe"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/tool"
)

type task struct{ Do, Path string }

var kind = Kind[task, int32]{Name: "gabion-test-child", Sentinels: []error{os.ErrInvalid, os.ErrNotExist}}

func init() { kind.Serve(perform) }

func perform(t task) (result int32, err error) {
	switch t.Do {
	case "report the death signal":
		syscall.RawSyscall(syscall.SYS_PRCTL, syscall.PR_GET_PDEATHSIG, uintptr(unsafe.Pointer(&result)), 0)
		return result, nil
	case "lock":
		fd, err := syscall.Open(t.Path, syscall.O_RDONLY, 0)
		if err != nil {
			return 0, fmt.Errorf("opening: %w", err)
		}
		return 0, syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB)
	case "exit":
		fmt.Fprint(os.Stderr, "gave up")
		os.Exit(0)
	}
	return 0, errors.New("unknown task")
}

func TestChildDiesWithItsParent(t *testing.T) {
	if got, err := kind.Run(task{Do: "report the death signal"}); err != nil || got != int32(syscall.SIGKILL) {
		t.Errorf("got signal %d, %v", got, err)
	}
}

func TestErrorKeepsItsTextAndSentinel(t *testing.T) {
	for failing, sentinel := range map[task]error{{Do: "lock"}: os.ErrNotExist, {Do: "other"}: os.ErrInvalid} {
		_, want := perform(failing)
		_, fromRun := kind.Run(failing)
		_, fromHold := kind.Hold(failing)
		for _, got := range []error{fromRun, fromHold} {
			if !errors.Is(got, sentinel) || got.Error() != want.Error() {
				t.Errorf("got %q, want %q wrapping %q", got, want, sentinel)
			}
		}
	}
}

func TestProcessErrors(t *testing.T) {
	var failed *ProcessError
	if _, err := kind.Run(task{Do: "exit"}); !errors.As(err, &failed) || !failed.NoAnswer || failed.Stderr != "gave up" {
		t.Errorf("Run without an answer: %#v", err)
	}
	if _, err := kind.Hold(task{Do: "exit"}); !errors.As(err, &failed) || !failed.NoAnswer {
		t.Errorf("Hold without an answer: %#v", err)
	}
	_, err := Kind[string, int32]{Name: kind.Name}.Run("no task")
	if code, _ := tool.ExitCode(err); !errors.As(err, &failed) || code != 2 {
		t.Errorf("a malformed task: %v", err)
	}
}

func TestHoldKeepsFilesUntilReleased(t *testing.T) {
	lock := task{Do: "lock", Path: t.TempDir()}
	release, err := kind.Hold(lock)
	testkit.Check(t, err)
	if _, err := kind.Run(lock); err == nil {
		t.Error("the child does not hold its lock")
	}
	release()
	_, err = kind.Run(lock)
	testkit.Check(t, err)
}
