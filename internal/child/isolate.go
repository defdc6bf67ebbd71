package child

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/cgroup"
	"github.com/gabion-storage/gabion/internal/tool"
)

// isolated is nil before Isolate. It is package-level state, because it describes the process.
var isolated atomic.Pointer[worker]

// Isolate keeps blocked work from delaying the end of this process, its container or its systemd
// unit: later children leave its cgroups, and each Call runs in the worker. Whenever a part of that
// fails, the work continues without it, and warn gets the cause. Only the first call has an effect.
// The binary's main function must call ServeWorker.
func Isolate(warn func(error)) {
	w := &worker{warn: warn}
	w.mu.Lock()
	defer w.mu.Unlock()
	if !isolated.CompareAndSwap(nil, w) {
		return
	}
	confined := func(err error) {
		if err != nil {
			warn(fmt.Errorf("child processes cannot leave this process's cgroup: %w", err))
		}
	}
	outside, err := cgroup.FindOutside()
	confined(err)
	if len(outside) > 0 {
		tool.Relocate(func(pid int) { confined(outside.Move(pid)) })
	}
	if err := w.start(); err != nil {
		warn(fmt.Errorf("starting %s: %w", workerName, err))
	}
}

// IsWorker reports whether a process is the worker of this one.
func IsWorker(pid int) bool {
	w := isolated.Load()
	return w != nil && w.pid.Load() == int64(pid)
}

// worker is the parent's handle on its worker process.
type worker struct {
	warn func(error)
	pid  atomic.Int64

	mu      sync.Mutex
	control *os.File // nil until a worker has started
}

func (w *worker) start() error {
	fd, err := unix.PidfdOpen(os.Getpid(), 0)
	if err != nil {
		return os.NewSyscallError("pidfd_open", err)
	}
	self := os.NewFile(uintptr(fd), "pidfd")
	defer self.Close()
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return os.NewSyscallError("socketpair", err)
	}
	ours, theirs := os.NewFile(uintptr(pair[0]), workerName), os.NewFile(uintptr(pair[1]), workerName)
	defer theirs.Close()
	p, err := tool.Command{
		Program: tool.Self, Name: workerName, Files: []*os.File{theirs, self}, OwnGroup: true, WatchesParent: true,
	}.Start()
	if err != nil {
		return errors.Join(err, ours.Close())
	}
	_, _ = p.Stdin.Close(), w.control.Close()
	go func() { // each line is a warning; it ends with the worker
		defer p.Stdout.Close()
		for lines := bufio.NewScanner(p.Stdout); lines.Scan(); {
			w.warn(fmt.Errorf("%s: %s", workerName, lines.Text()))
		}
	}()
	w.control = ours
	w.pid.Store(int64(p.PID))
	return nil
}

// connect returns the connection for one call, or nil if there is no worker.
func (w *worker) connect(call string) *os.File {
	if w == nil {
		return nil
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err == nil {
		defer unix.Close(pair[1])
		if err = w.send(call, pair[1]); err == nil {
			return os.NewFile(uintptr(pair[0]), workerName)
		}
		_ = unix.Close(pair[0])
	}
	w.warn(fmt.Errorf("calling %s: %w", workerName, err))
	return nil
}

// send passes a call's socket to the worker. It replaces a worker that was killed.
func (w *worker) send(call string, socket int) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	send := func() error {
		return unix.Sendmsg(int(w.control.Fd()), []byte(call), unix.UnixRights(socket), nil, unix.MSG_NOSIGNAL)
	}
	// A blocked thread keeps the socket of a killed worker open, but this link ends with the main thread.
	_, err := os.Readlink(fmt.Sprint("/proc/", w.pid.Load(), "/exe"))
	if !errors.Is(err, os.ErrNotExist) && send() == nil {
		return nil
	}
	if err := w.start(); err != nil {
		return err
	}
	return send()
}
