package vfs

import (
	"errors"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// More calls than processors block in reads of a pipe. Other goroutines and the garbage collector
// must run meanwhile, and each call must fill its buffer.
func TestWaitingCallsLeaveTheProcessRunning(t *testing.T) {
	var pipe [2]int
	testkit.Check(t, unix.Pipe2(pipe[:], unix.O_CLOEXEC))
	defer unix.Close(pipe[0])
	defer unix.Close(pipe[1])
	calls := 4 * runtime.GOMAXPROCS(0)
	started, got := make(chan struct{}), make(chan byte)
	for range calls {
		go func() {
			var p [1]byte
			started <- struct{}{}
			if err := retry(func() error { _, err := transferDirect(unix.SYS_READ, pipe[0], p[:], 0); return err }); err != nil {
				t.Error(err)
			}
			got <- p[0]
		}()
		<-started
	}
	for range calls {
		runtime.GC()
		if _ = testkit.Must(unix.Write(pipe[1], []byte{7})); <-got != 7 {
			t.Error("a call has not filled its buffer")
		}
	}
	if kept.Load() {
		t.Error("a call that has ended still keeps a processor")
	}
}

func TestWaitingCallsReportErrors(t *testing.T) {
	for _, taken := range []bool{true, false} {
		kept.Store(taken)
		n, err := readDirect(-1, make([]byte, 1), 0)
		if n != -1 || !errors.Is(err, unix.EBADF) || !errors.Is(flush(unix.SYS_FSYNC, -1), unix.EBADF) {
			t.Errorf("%d, %v", n, err)
		}
	}
}
