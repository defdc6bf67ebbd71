package child

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// lockCall locks a path until its context ends, and returns the id of its process.
var lockCall = Call[string, int]{
	Name: "lock", Sentinels: []error{os.ErrInvalid, os.ErrClosed, os.ErrNotExist, filelock.ErrHeld},
	Func: func(ctx context.Context, path string) (int, error) {
		if path == "exit" {
			os.Exit(1)
		}
		f, err := os.Open(path)
		if err != nil {
			return 0, fmt.Errorf("%w: %w", os.ErrClosed, err)
		}
		context.AfterFunc(ctx, func() { f.Close() })
		return os.Getpid(), filelock.Try(f)
	},
}

func init() { lockCall.Register() }

// withWorker is Isolate without its change of cgroups.
func withWorker(t *testing.T) {
	w := &worker{warn: func(err error) { t.Error(err) }}
	isolated.Store(w)
	testkit.Check(t, w.start())
	t.Cleanup(func() { isolated.Store(nil); syscall.Kill(int(w.pid.Load()), syscall.SIGKILL) })
}

func TestCallIsTheSameInTheWorker(t *testing.T) {
	for _, inWorker := range []bool{false, true} {
		if inWorker {
			withWorker(t)
		}
		dir := t.TempDir()
		ctx, release := context.WithCancel(t.Context())
		if pid, err := lockCall.RunContext(ctx, dir); err != nil || IsWorker(pid) != inWorker {
			t.Errorf("worker %t: it ran in process %d: %v", inWorker, pid, err)
		}
		if _, err := lockCall.Run(dir); !errors.Is(err, filelock.ErrHeld) {
			t.Errorf("worker %t: before the release: %v", inWorker, err)
		}
		release()
		testkit.Succeeds(t, timeout, func() error { _, err := lockCall.Run(dir); return err })
		_, err := lockCall.Run(dir + "/missing")
		if !errors.Is(err, os.ErrClosed) || !errors.Is(err, os.ErrNotExist) || errors.Is(err, os.ErrInvalid) {
			t.Errorf("worker %t: wrong sentinels: %v", inWorker, err)
		}
	}
}

func TestWorkerLocksItsMemoryLikeItsParent(t *testing.T) {
	defer unix.Munlockall()
	for _, locks := range []bool{false, true} {
		if locks && unix.Mlockall(unix.MCL_CURRENT|unix.MCL_ONFAULT) != nil {
			testkit.Unavailable(t, "this process cannot lock its memory")
		}
		withWorker(t)
		if pid, err := lockCall.Run(t.TempDir()); err != nil || locksMemory(pid) != locks {
			t.Errorf("the parent locks its memory: %t, but the worker differs: %v", locks, err)
		}
	}
}

func TestDeadWorkerIsReplaced(t *testing.T) {
	withWorker(t)
	if _, err := lockCall.Run("exit"); !errors.Is(err, os.ErrInvalid) {
		t.Errorf("a call whose worker dies: %v", err)
	}
	if pid, err := lockCall.Run(t.TempDir()); err != nil || !IsWorker(pid) {
		t.Errorf("the next call ran in process %d: %v", pid, err)
	}
}
