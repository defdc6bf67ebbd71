// Package netns runs functions in other network namespaces.
package netns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// Do runs f on a thread that is in the network namespace which a file stands for, such as
// /run/netns/NAME or /proc/PID/ns/net. Sockets that f opens stay there.
func Do(file string, f func() error) error {
	there, err := os.Open(file)
	if err != nil {
		return err
	}
	defer func() { _ = there.Close() }()
	runtime.LockOSThread()
	here, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		runtime.UnlockOSThread()
		return err
	}
	defer func() { _ = here.Close() }()
	err = unix.Setns(int(there.Fd()), unix.CLONE_NEWNET)
	if err == nil {
		err = f()
	}
	// The thread must not end here: children that it started may have asked to die with it.
	if back := unix.Setns(int(here.Fd()), unix.CLONE_NEWNET); back != nil {
		return errors.Join(err, fmt.Errorf("a thread stays in %s: %w", file, back)) // locked, so that no other goroutine gets it
	}
	runtime.UnlockOSThread()
	return err
}

// Dialer returns a function that dials from there, as http.Transport wants it.
func Dialer(file string) func(ctx context.Context, network, addr string) (net.Conn, error) {
	return func(ctx context.Context, network, addr string) (c net.Conn, err error) {
		err = Do(file, func() (err error) {
			c, err = new(net.Dialer).DialContext(ctx, network, addr)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("from %s: %w", file, err)
		}
		return c, nil
	}
}
