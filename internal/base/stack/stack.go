// Package stack sizes the stacks of short-lived goroutines.
package stack

// Grow gives a new goroutine enough stack for a request. Growing it later, deep in a call, makes the
// runtime adjust every frame, which costs as much as a system call.
//
//go:noinline
func Grow() {
	var frame [4 << 10]byte
	keep(&frame[0])
}

//go:noinline
func keep(*byte) {}
