package ktls

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/socket"
)

// This file handles kernels that take an interrupted send for a fatal error; see "Signals" in
// ../../DESIGN.md.

// NeverBlock lifts the limits of a socket's send buffer, so that no send waits where a signal could
// interrupt it. The caller must bound the data in flight. It needs CAP_NET_ADMIN.
func NeverBlock(fd int) error {
	err := cmp.Or(
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, math.MaxInt32/2),
		unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, math.MaxInt32), // hosts may set a default
	)
	if err != nil {
		return fmt.Errorf("enlarging the send buffer: %w", err)
	}
	return nil
}

// SurvivesSignals interrupts a blocked send on a loopback connection of its own, and reports whether
// the connection is intact. No driver is involved, so the host is not at risk.
func SurvivesSignals() (bool, error) {
	fd, release, err := congestedSocket()
	if err != nil {
		return false, fmt.Errorf("testing kernel TLS on loopback: %w", err)
	}
	defer release()
	sender, sent := make(chan int), make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		sender <- unix.Gettid()
		_, err := unix.SendmsgN(fd, make([]byte, 1<<20), nil, nil, unix.MSG_NOSIGNAL)
		sent <- err
	}()
	for thread := <-sender; ; {
		select {
		case err := <-sent:
			pending, optionErr := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ERROR)
			return err == nil && pending == 0, optionErr
		case <-time.After(time.Millisecond):
			_ = unix.Tgkill(unix.Getpid(), thread, unix.SIGURG) // Go's runtime tolerates it at any time
		}
	}
}

// congestedSocket returns a blocking TLS socket that has room for less than one record. Its first
// send therefore waits inside TCP, where the fault is.
func congestedSocket() (fd int, release func(), err error) {
	smallest := func(option int) func(_, _ string, c syscall.RawConn) error {
		return func(_, _ string, c syscall.RawConn) (err error) {
			return errors.Join(c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, option, 1) }), err)
		}
	}
	listener, err := (&net.ListenConfig{Control: smallest(unix.SO_RCVBUF)}).Listen(context.Background(), "tcp4", "127.0.0.1:0")
	if err != nil {
		return 0, nil, err
	}
	if fd, err = unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0); err != nil {
		return 0, nil, errors.Join(err, listener.Close())
	}
	// The listener's reset comes first. Otherwise the close would wait to send the rest of a record.
	release = func() { _, _ = listener.Close(), unix.Close(fd) }
	if err = prepareCongested(fd, listener.Addr().(*net.TCPAddr).Port); err != nil {
		release()
	}
	return fd, release, err
}

func prepareCongested(fd, port int) error {
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUF, 1); err != nil {
		return err
	}
	err := error(unix.EINTR)
	for errors.Is(err, unix.EINTR) {
		err = unix.Connect(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}, Port: port})
	}
	// With a timeout, an interrupted send returns instead of starting again.
	if err = errors.Join(err, unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &unix.Timeval{Sec: 5})); err != nil {
		return err
	}
	if err := enable(fd); err != nil {
		return err
	}
	err = suites[tls.TLS_AES_128_GCM_SHA256].setKey(fd, optionSend, socket.TrafficKey{Key: make([]byte, 16), IV: make([]byte, 12)})
	if errors.Is(err, ErrUnsupported) {
		err = suites[tls.TLS_CHACHA20_POLY1305_SHA256].setKey(fd, optionSend, socket.TrafficKey{Key: make([]byte, 32), IV: make([]byte, 12)})
	}
	return err
}
