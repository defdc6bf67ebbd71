package chaos

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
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

var (
	seedFlag   = flag.Uint64("seed", 0, "the seed; 0 picks a new one")
	faultsFlag = flag.String("faults", "", "the faults to choose from, separated by commas (default all)")
	lengthFlag = flag.Duration("length", 0, "the approximate time to spend on faults; 0 runs each once")
	keepFlag   = flag.Bool("keep", false, "keep the logs of a run that passes")
)

// dirVariable passes the run's directory to the process that has its own network namespace.
const dirVariable = "GABION_CHAOS_DIR"

func TestChaos(t *testing.T) {
	if dir := os.Getenv(dirVariable); dir != "" {
		runChaos(t, dir)
		return
	}
	requireHost(t)
	seed := *seedFlag
	if seed == 0 {
		seed = 1 + rand.Uint64N(1<<32)
	}
	if _, err := schedule(seed, *faultsFlag, *lengthFlag); err != nil {
		t.Fatal(err)
	}
	repeat := fmt.Sprintf("to repeat: make chaos SEED=%d", seed)
	if *lengthFlag != 0 {
		repeat += fmt.Sprint(" LENGTH=", *lengthFlag)
	}
	if *faultsFlag != "" {
		repeat += " FAULTS=" + *faultsFlag
	}
	t.Log(repeat)

	dir, err := os.MkdirTemp("", "gabion-chaos-") // short, for the paths of UNIX sockets
	testkit.Check(t, err)
	err = runIsolated(t, dir, seed)
	removeDisks(t, dir)
	if err != nil {
		t.Fatalf("%v\nthe logs are in %s\n%s", err, dir, repeat)
	}
	if *keepFlag {
		t.Log("the logs are in", dir)
	} else if err := os.RemoveAll(dir); err != nil {
		t.Error(err)
	}
}

// requireHost skips the test on a host that cannot run it, or fails it if CI=true.
func requireHost(t *testing.T) {
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can mount disks and create network namespaces")
	}
	testkit.Need(t, "ip", "nsenter", "mkfs.xfs", "fsfreeze")
}

// runIsolated runs the test in a child process with a new network namespace. This process outlives
// a crash or an interruption of the child, so that it can unmount the disks.
func runIsolated(t *testing.T, dir string, seed uint64) error {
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
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-patience))
		defer cancel()
	}
	child := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestChaos$", "-test.v",
		fmt.Sprint("-seed=", seed), "-faults="+*faultsFlag, fmt.Sprint("-length=", *lengthFlag))
	child.Env = append(os.Environ(), dirVariable+"="+dir, "GABION_BINARY="+binary)
	child.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	child.Stdout, child.Stderr = os.Stdout, os.Stdout
	child.Cancel = func() error { return child.Process.Signal(syscall.SIGTERM) }
	child.WaitDelay = patience / 2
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
