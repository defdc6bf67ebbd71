package child

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/cgroup"
	"github.com/gabion-storage/gabion/internal/tool"
)

// Call is a function that may block in the kernel, and that is too frequent or too urgent for a
// process of its own. After Isolate it runs in the worker, and otherwise in the calling goroutine.
type Call[Task, Result any] struct {
	Name      string
	Sentinels []error // as in Kind; a failure of the worker matches the first
	Func      func(context.Context, Task) (Result, error)
}

// handlers holds the worker's side of each call, by name. Only init functions change it.
var handlers = map[string]func(io.ReadWriter){}

// Register makes the call known to the worker. Call it from an init function.
func (c Call[Task, Result]) Register() { handlers[c.Name] = c.handle }

func (c Call[Task, Result]) handle(conn io.ReadWriter) {
	var task Task
	if json.NewDecoder(conn).Decode(&task) != nil {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		_, _ = io.Copy(io.Discard, conn)
		cancel()
	}()
	result, err := c.Func(ctx, task)
	_ = json.NewEncoder(conn).Encode(newAnswer(result, err, c.Sentinels)) // the caller may have left
	<-ctx.Done()
}

// Run calls the function, and waits for it.
func (c Call[Task, Result]) Run(task Task) (Result, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	return c.RunContext(ctx, task)
}

// RunContext is Run with a context, which the caller must eventually cancel. The function's context
// ends only then, so the function can keep a file open beyond its return.
func (c Call[Task, Result]) RunContext(ctx context.Context, task Task) (Result, error) {
	conn := isolated.Load().connect(c.Name)
	if conn == nil {
		return c.Func(ctx, task)
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	var a answer[Result]
	err := json.NewEncoder(conn).Encode(task)
	if err == nil {
		err = json.NewDecoder(conn).Decode(&a)
	}
	if err != nil {
		return a.Result, fmt.Errorf("%w: %s did not answer the call %q: %v", c.Sentinels[0], workerName, c.Name, err)
	}
	return a.Result, a.err(c.Sentinels)
}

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

// workerName is the worker's argv[0]. DESIGN.md describes its protocol.
const workerName = "gabion-worker"

// The worker's descriptors.
const (
	controlFD = 3
	parentFD  = 4 // a pidfd
)

// lingerLimit is how long the worker waits for its parent's exit after the control socket has closed.
const lingerLimit = time.Minute

// ServeWorker serves calls and exits, if this process is a worker. Call it at the start of main,
// when all calls are registered.
func ServeWorker() {
	if os.Args[0] != workerName {
		return
	}
	// A child inherits no memory lock. It does inherit the limit and the capabilities, which the parent
	// has found sufficient.
	if locksMemory(os.Getppid()) {
		if err := unix.Mlockall(unix.MCL_CURRENT | unix.MCL_FUTURE | unix.MCL_ONFAULT); err != nil {
			fmt.Println("its pages may be evicted under memory pressure: mlockall:", err)
		}
	}
	for {
		call, conn := nextCall()
		if conn == nil || parentExits(0) {
			break
		}
		go func() {
			defer conn.Close()
			handlers[call](conn)
		}()
	}
	// The last process of a mount namespace unmounts its file systems, which can block. That process
	// must not be the parent.
	parentExits(lingerLimit)
	os.Exit(0)
}

func locksMemory(pid int) bool {
	status, _ := os.ReadFile(fmt.Sprint("/proc/", pid, "/status"))
	return regexp.MustCompile(`VmLck:\s+[1-9]`).Match(status)
}

// nextCall waits for a call. conn is nil once the parent has closed the control socket.
func nextCall() (call string, conn *os.File) {
	name, rights := make([]byte, 256), make([]byte, unix.CmsgSpace(4))
	for {
		n, rightsLen, _, _, err := unix.Recvmsg(controlFD, name, rights, unix.MSG_CMSG_CLOEXEC)
		if err != nil || n == 0 {
			return "", nil
		}
		// If this process is out of descriptors, the kernel drops the socket, which fails the call.
		if messages, _ := unix.ParseSocketControlMessage(rights[:rightsLen]); len(messages) == 1 {
			if fds, _ := unix.ParseUnixRights(&messages[0]); len(fds) == 1 {
				return string(name[:n]), os.NewFile(uintptr(fds[0]), "call")
			}
		}
	}
}

// parentExits reports whether all threads of the parent exit within a time.
func parentExits(within time.Duration) bool {
	for {
		n, err := unix.Poll([]unix.PollFd{{Fd: parentFD, Events: unix.POLLIN}}, int(within.Milliseconds()))
		if !errors.Is(err, unix.EINTR) {
			return n > 0
		}
	}
}
