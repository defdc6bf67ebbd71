package monitor

import (
	"context"
	"errors"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// untilQuitKey returns a context that ends when q is typed on a terminal. Keys need no Enter and have
// no echo until restore is called. It leaves other input, and that of a background job, alone.
func untilQuitKey(ctx context.Context, in *os.File) (_ context.Context, restore func()) {
	ctx, cancel := context.WithCancel(ctx)
	fd := int(in.Fd())
	saved, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil || inBackground(fd) {
		return ctx, cancel
	}
	mode := *saved
	mode.Lflag &^= unix.ICANON | unix.ECHO // unlike raw mode, this keeps Ctrl-C and line ends
	mode.Cc[unix.VMIN], mode.Cc[unix.VTIME] = 0, 0
	if unix.IoctlSetTermios(fd, unix.TCSETS, &mode) != nil {
		return ctx, cancel
	}
	var reader sync.WaitGroup
	reader.Go(func() {
		if awaitQuitKey(ctx, fd) {
			cancel()
		}
	})
	return ctx, func() {
		cancel()
		reader.Wait()
		_ = unix.IoctlSetTermios(fd, unix.TCSETS, saved) // fails only if the terminal is gone
	}
}

// inBackground reports whether changing or reading the terminal would stop this process.
func inBackground(fd int) bool {
	foreground, err := unix.IoctlGetUint32(fd, unix.TIOCGPGRP)
	return err == nil && int(foreground) != unix.Getpgrp()
}

// awaitQuitKey returns false if the context or the input ends first. It polls, because nothing
// interrupts a read of an inherited descriptor.
func awaitQuitKey(ctx context.Context, fd int) bool {
	const pollMillis = 100
	for key := make([]byte, 1); ctx.Err() == nil; {
		ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, pollMillis)
		if ready == 0 || errors.Is(err, unix.EINTR) {
			continue
		}
		if n, _ := unix.Read(fd, key); n <= 0 {
			return false
		}
		if key[0] == 'q' || key[0] == 'Q' {
			return true
		}
	}
	return false
}
