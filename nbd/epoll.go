package nbd

import (
	"errors"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// epoll is an epoll instance that is itself watched by the runtime's poller.
type epoll struct {
	fd   int
	file *os.File
	raw  syscall.RawConn
}

func (e *epoll) open() (err error) {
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
	e.file = file
	return nil
}

func (e *epoll) close() error {
	if e.file == nil {
		return nil
	}
	return e.file.Close()
}

// control adds or removes a socket.
func (e *epoll) control(op, socket int, events uint32) error {
	return os.NewSyscallError("epoll_ctl", unix.EpollCtl(e.fd, op, socket, &unix.EpollEvent{Events: events, Fd: int32(socket)}))
}
