// Package namespace runs a function in another Linux namespace than that of the process.
package namespace

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// Do calls enter, which changes one namespace of the calling thread, and then f on the same thread.
// kind is that namespace's name in /proc/PID/ns.
func Do(kind string, enter, f func() error) error {
	runtime.LockOSThread()
	here, err := os.Open("/proc/thread-self/ns/" + kind)
	if err != nil {
		runtime.UnlockOSThread()
		return err
	}
	defer func() { _ = here.Close() }()
	if err = enter(); err == nil {
		err = f()
	}
	// The thread must not end here: children that it started may have asked to die with it.
	if back := unix.Setns(int(here.Fd()), 0); back != nil {
		return errors.Join(err, fmt.Errorf("a thread stays in another %s namespace: %w", kind, back)) // locked, so that no other goroutine gets it
	}
	runtime.UnlockOSThread()
	return err
}

// Enter moves the calling thread to the namespace that a file such as /proc/PID/ns/net stands for.
func Enter(file string) error {
	there, err := os.Open(file)
	if err != nil {
		return err
	}
	defer func() { _ = there.Close() }()
	return unix.Setns(int(there.Fd()), 0)
}
