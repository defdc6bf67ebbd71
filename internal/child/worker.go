package child

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"time"

	"golang.org/x/sys/unix"
)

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
