// Package epoll lets a goroutine wait for descriptors that are not in the runtime's poller.
package epoll

import (
	"errors"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Set is an epoll instance that is itself watched by the runtime's poller.
type Set struct {
	// File's read deadline interrupts Wait, and so does closing it.
	File *os.File

	fd  int
	raw syscall.RawConn
}

// Open creates the instance.
func (e *Set) Open() (err error) {
	if e.fd, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC); err != nil {
		return os.NewSyscallError("epoll_create1", err)
	}
	if err = unix.SetNonblock(e.fd, true); err != nil {
		return errors.Join(os.NewSyscallError("fcntl", err), unix.Close(e.fd))
	}
	file := os.NewFile(uintptr(e.fd), "epoll")
	if e.raw, err = file.SyscallConn(); err == nil {
		err = file.SetReadDeadline(time.Time{}) // fails if the runtime's poller did not register the file
	}
	if err != nil {
		return errors.Join(err, file.Close())
	}
	e.File = file
	return nil
}

// Close closes the instance, if it is open.
func (e *Set) Close() error {
	if e.File == nil {
		return nil
	}
	return e.File.Close()
}

// Control adds or removes a descriptor, whose events carry the token.
func (e *Set) Control(op, fd int, events uint32, token int32) error {
	return os.NewSyscallError("epoll_ctl", unix.EpollCtl(e.fd, op, fd, &unix.EpollEvent{Events: events, Fd: token}))
}

// Wait calls done with the instance's descriptor at once, and after every event until it returns true.
func (e *Set) Wait(done func(fd uintptr) bool) error { return e.raw.Read(done) }
