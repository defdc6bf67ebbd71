package trial

import (
	"context"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// dirVariable passes the run's directory to the process that has its own network namespace.
const dirVariable = "GABION_CHAOS_DIR"

// IsolatedDir returns the run's directory in a process that Isolate has started, and otherwise "".
func IsolatedDir() string { return os.Getenv(dirVariable) }

// Isolate runs the calling test again, with the given flags. It prints how to repeat the run, and
// keeps the logs if that fails or keep is set.
func Isolate(t *testing.T, repeat string, keep bool, flags ...string) {
	t.Log(repeat)

	dir, err := os.MkdirTemp("", "gabion-chaos-") // short, for the paths of UNIX sockets
	testkit.Check(t, err)
	err = runIsolated(t, dir, flags)
	removeDisks(t, dir)
	if err != nil {
		t.Fatalf("%v\nthe logs are in %s\n%s", err, dir, repeat)
	}
	if keep {
		t.Log("the logs are in", dir)
	} else if err := os.RemoveAll(dir); err != nil {
		t.Error(err)
	}
}

// RequireHost skips the test on a host that cannot run it, or fails it if CI=true.
func RequireHost(t *testing.T, programs ...string) {
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can mount disks and create network namespaces")
	}
	testkit.Need(t, append(programs, "ip", "mkfs.xfs")...)
}

// runIsolated runs the test in a child process with a new network namespace. This process outlives
// a crash or an interruption of the child, so that it can unmount the disks.
func runIsolated(t *testing.T, dir string, flags []string) error {
	binary, err := cluster.Binary(t.TempDir())
	if err == nil {
		binary, err = filepath.Abs(binary)
	}
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if deadline, ok := t.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-Timeout))
		defer cancel()
	}
	test, _, _ := strings.Cut(t.Name(), "/")
	child := exec.CommandContext(ctx, os.Args[0], append([]string{"-test.run=^" + test + "$", "-test.v"}, flags...)...)
	child.Env = append(os.Environ(), dirVariable+"="+dir, "GABION_BINARY="+binary)
	child.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	child.Stdout, child.Stderr = os.Stdout, os.Stdout
	child.Cancel = func() error { return child.Process.Signal(syscall.SIGTERM) }
	child.WaitDelay = Timeout / 2
	return child.Run()
}

// removeDisks unmounts what is left below dir and deletes the disk images. The logs stay.
func removeDisks(t *testing.T, dir string) {
	mounts, err := os.ReadFile("/proc/self/mounts")
	testkit.Check(t, err)
	for _, line := range slices.Backward(strings.Split(string(mounts), "\n")) {
		if fields := strings.Fields(line); len(fields) > 1 && strings.HasPrefix(fields[1], dir+"/") {
			// Lazily, because a loop device may still hold a file in it.
			if err := syscall.Unmount(fields[1], syscall.MNT_DETACH); err != nil {
				t.Errorf("unmounting %s: %v", fields[1], err)
			}
		}
	}
	images, _ := filepath.Glob(filepath.Join(dir, "*", "*.img"))
	for _, image := range images {
		if err := os.Remove(image); err != nil {
			t.Error(err)
		}
	}
}
