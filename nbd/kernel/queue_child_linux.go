package kernel

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/server/block"
)

const (
	// queueChildName is argv[0] of the child process. Its queueChange follows as the only argument.
	queueChildName = "gabion-queue"
	// firstErrorCode is the exit code for the first of queueErrors. The Go runtime uses lower ones.
	firstErrorCode = 10
)

// A process started as the child changes the queue and exits before main runs.
func init() {
	if len(os.Args) == 2 && os.Args[0] == queueChildName {
		os.Exit(queueChildMain(os.Args[1]))
	}
}

// queueChange is the task of the child process.
type queueChange struct {
	Dir     string // the device's directory in sysfs
	Backend string
	Queue   Queue
}

// queueErrors lists the sentinels that the child's errors may wrap. The first is the default.
func queueErrors() []error {
	return []error{block.ErrUnavailable, block.ErrNotFound, block.ErrPrecondition, block.ErrInUse}
}

// runInChild makes the change in a child process and waits for it. A process that waits for a
// frozen queue cannot be killed. If that were the plugin, it would keep its socket and the volume's
// lock from the successor that must reconnect the device. The child holds neither.
func (c queueChange) runInChild() error {
	task, err := json.Marshal(c)
	if err != nil {
		return refused(err)
	}
	var stderr strings.Builder
	cmd := &exec.Cmd{
		Path: "/proc/self/exe", Args: []string{queueChildName, string(task)}, Env: []string{}, Dir: "/", Stderr: &stderr,
		// Otherwise a child that waits for the file lock could undo the change of a later plugin.
		SysProcAttr: &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL},
	}
	runtime.LockOSThread() // Pdeathsig is tied to the parent thread
	defer runtime.UnlockOSThread()
	if err = cmd.Run(); err == nil {
		return nil
	}
	text := strings.TrimSpace(stderr.String())
	if i := cmd.ProcessState.ExitCode() - firstErrorCode; i >= 0 && i < len(queueErrors()) {
		sentinel := queueErrors()[i]
		return fmt.Errorf("%w: %s", sentinel, strings.TrimPrefix(text, sentinel.Error()+": "))
	}
	return fmt.Errorf("%w: the child process failed: %s", block.ErrUnavailable, strings.TrimSpace(err.Error()+" "+text))
}

// queueChildMain is the main function of the child process.
func queueChildMain(task string) (code int) {
	var c queueChange
	err := json.Unmarshal([]byte(task), &c)
	if err == nil {
		err = (&sysDir{path: c.Dir}).setQueue(c.Backend, c.Queue)
	}
	if err == nil {
		return 0
	}
	fmt.Fprintln(os.Stderr, err)
	return firstErrorCode + max(0, slices.IndexFunc(queueErrors(), func(sentinel error) bool { return errors.Is(err, sentinel) }))
}
