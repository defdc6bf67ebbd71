package link

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"golang.org/x/sys/unix"
)

// batch completes many operations and counts them.
type batch struct {
	left atomic.Int64
	wake chan struct{}
}

func (b *batch) Complete(err error) {
	if err != nil {
		panic(err)
	}
	if b.left.Add(-1) == 0 {
		b.wake <- struct{}{}
	}
}

func (b *batch) Settle() {}

// rounds returns a function that posts depth operations and waits for them.
func rounds(tb testing.TB, m *memReplica, op block.Op, size int64, depth int) func() {
	c := dial(tb, m)
	ios := make([]block.IO, depth)
	for i := range ios {
		ios[i] = block.IO{Op: op, Generation: 1, Offset: int64(i) * size, Length: size, Data: make([]byte, size)}
	}
	b := &batch{wake: make(chan struct{}, 1)}
	return func() {
		b.left.Store(int64(depth))
		for i := range ios {
			c.start(&ios[i], b)
		}
		<-b.wake
	}
}

func TestNothingIsAllocatedPerRequest(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector makes pools forget")
	}
	for _, slow := range []bool{false, true} {
		for _, op := range []block.Op{block.OpRead, block.OpWrite} {
			for _, size := range []int64{4096, 64 << 10} {
				t.Run(fmt.Sprintf("%v of %d slow=%v", op, size, slow), func(t *testing.T) {
					m := newReplica()
					m.slow = slow
					run := rounds(t, m, op, size, 32)
					for range 20 {
						run()
					}
					if n := testkit.SteadyAllocs(50, run); n >= 8 { // pools forget now and then, the more so on a busy machine
						t.Errorf("%.1f allocations per 32 requests", n)
					}
				})
			}
		}
	}
}

// stream keeps operations under way: each that is done is posted again when its batch is settled.
type stream struct {
	c    *Client
	left atomic.Int64
	end  chan struct{}

	mu   sync.Mutex
	done *again
}

type again struct {
	s    *stream
	io   block.IO
	next *again
}

func (a *again) Complete(err error) {
	if err != nil && a.s.left.Load() > 0 {
		panic(err)
	}
	a.s.mu.Lock()
	a.next, a.s.done = a.s.done, a
	a.s.mu.Unlock()
}

func (a *again) Settle() {
	s := a.s
	s.mu.Lock()
	done := s.done
	s.done = nil
	s.mu.Unlock()
	for done != nil {
		a := done
		done = a.next
		switch n := s.left.Add(-1); {
		case n == 0:
			close(s.end)
		case n > 0:
			s.c.start(&a.io, a)
		}
	}
}

func benchmark(b *testing.B, op block.Op, size int64, depth int, slow bool) {
	m := newReplica()
	m.slow = slow
	for _, transport := range []struct {
		name string
		mode tlstest.Mode
	}{{"plain", tlstest.Off}, {"tls", tlstest.Required}} {
		b.Run(transport.name, func(b *testing.B) {
			measure(b, newGuarded(b, m, transport.mode, transport.mode).dial(b), op, size, depth)
		})
	}
}

func measure(b *testing.B, c *Client, op block.Op, size int64, depth int) {
	s := &stream{c: c, end: make(chan struct{})}
	b.SetBytes(size)
	b.ReportAllocs()
	b.ResetTimer()
	used := processors()
	s.left.Store(int64(b.N))
	for i := range depth {
		a := &again{s: s, io: block.IO{Op: op, Generation: 1, Offset: int64(i) * size, Length: size, Data: make([]byte, size)}}
		s.c.start(&a.io, a)
	}
	<-s.end
	b.StopTimer()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "op/s")
	b.ReportMetric(float64(processors()-used)/float64(b.N), "cpu-ns/op") // both sides; says more than the time on a busy machine
}

// processors returns the CPU time that this process has used.
func processors() int64 {
	var u unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &u)
	return u.Utime.Nano() + u.Stime.Nano()
}

func BenchmarkWrite(b *testing.B) {
	b.Run("4k/depth1", func(b *testing.B) { benchmark(b, block.OpWrite, 4096, 1, false) })
	b.Run("4k/depth32", func(b *testing.B) { benchmark(b, block.OpWrite, 4096, 32, false) })
	b.Run("4k/depth32/slow", func(b *testing.B) { benchmark(b, block.OpWrite, 4096, 32, true) })
	b.Run("128k/depth8", func(b *testing.B) { benchmark(b, block.OpWrite, 128<<10, 8, false) })
	b.Run("1m/depth8", func(b *testing.B) { benchmark(b, block.OpWrite, 1<<20, 8, false) })
}

func BenchmarkRead(b *testing.B) {
	b.Run("4k/depth1", func(b *testing.B) { benchmark(b, block.OpRead, 4096, 1, false) })
	b.Run("4k/depth32", func(b *testing.B) { benchmark(b, block.OpRead, 4096, 32, false) })
	b.Run("1m/depth8", func(b *testing.B) { benchmark(b, block.OpRead, 1<<20, 8, false) })
}
