package device

import "time"

// CallWithin runs a call that may hang, and reports whether it has returned within the limit. It
// repeats the panic of such a call. Any other call continues, and undo follows it.
func CallWithin(limit time.Duration, call, undo func()) (finished bool) {
	outcome, abandoned := make(chan func()), make(chan struct{})
	go func() {
		select {
		case outcome <- deferPanic(call):
		case <-abandoned:
			undo()
		}
	}()
	select {
	case repeatPanic := <-outcome:
		repeatPanic()
		return true
	case <-time.After(limit):
		close(abandoned)
		return false
	}
}

// deferPanic calls f. The result repeats its panic, if it had one.
func deferPanic(f func()) (repeat func()) {
	defer func() {
		if p := recover(); p != nil {
			repeat = func() { panic(p) }
		}
	}()
	f()
	return func() {}
}
