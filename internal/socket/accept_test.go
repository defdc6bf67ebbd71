package socket

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
)

// failingListener returns its errors in turn.
type failingListener struct {
	net.Listener
	errs []syscall.Errno
}

func (l *failingListener) Accept() (net.Conn, error) {
	err := l.errs[0]
	l.errs = l.errs[1:]
	return nil, &net.OpError{Op: "accept", Err: os.NewSyscallError("accept4", err)}
}

func (*failingListener) Close() error { return nil }

func TestAcceptOutlastsPassingErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &failingListener{errs: []syscall.Errno{syscall.EMFILE, syscall.EPROTO, syscall.ENETDOWN, syscall.EPERM, syscall.EINVAL}}
		if err := Accept(t.Context(), l, slog.New(slog.DiscardHandler), nil); !errors.Is(err, syscall.EINVAL) {
			t.Errorf("it ends with %v", err)
		}
	})
}
