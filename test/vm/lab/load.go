package lab

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/test/checker"
)

const loadBlock = 4096

// Shape is how many workers a load has per target, and the size of the span in which each writes
// blocks in random order, syncing after each.
type Shape struct {
	Workers int
	Span    int64
	Pace    time.Duration // between two operations of a worker
}

// The load shapes: an ordinary one, one that reaches 32 requests in flight per target when replies
// stop, and one for many targets. They are paced to leave the emulator CPU time for the scenario.
var (
	Ordinary = Shape{Workers: 4, Span: 512 << 10, Pace: 400 * time.Millisecond}
	Deep     = Shape{Workers: 32, Span: 128 << 10, Pace: 300 * time.Millisecond}
	Light    = Shape{Workers: 1, Span: 128 << 10, Pace: 500 * time.Millisecond}
)

// Load is a workload that writes self-describing blocks and syncs each, until Stop. Any error of a
// write or a sync is a failure of the scenario, and so is a block with disallowed content.
type Load struct {
	t       *T
	start   time.Time
	stop    chan struct{}
	workers []*worker
	done    sync.WaitGroup
	late    atomic.Int64 // time overslept since the last Stall, in ns
}

// worker is one goroutine of a load with a file, or a span of a device, of its own.
type worker struct {
	load   *Load
	name   string
	file   *os.File
	base   int64 // of the span in the file
	span   int64
	pace   time.Duration
	id     block.VolumeID
	log    *checker.Log
	random *rand.Rand
	buf    []byte

	ops     atomic.Int64
	began   atomic.Int64 // of the operation under way, in ns since the load's start; 0: none
	longest atomic.Int64 // operation, in ns, since the last Stall
}

// Load starts a workload on files in directories, and on block devices.
func (t *T) Load(places ...string) *Load { return t.LoadOf(Ordinary, places...) }

// LoadOf is Load of a certain shape.
func (t *T) LoadOf(shape Shape, places ...string) *Load {
	l := &Load{t: t, start: time.Now(), stop: make(chan struct{})}
	for _, place := range places {
		for i := range shape.Workers {
			l.workers = append(l.workers, l.worker(place, i, shape))
		}
	}
	for _, w := range l.workers {
		l.done.Go(w.run)
	}
	l.done.Go(l.watch)
	t.Cleanup(func() { l.end() })
	return l
}

// watch sleeps and records how late it wakes, which is how long the guest had no CPU. A guest whose
// clock counts instructions is never late.
func (l *Load) watch() {
	const nap, usual = 50 * time.Millisecond, 10 * time.Millisecond
	for {
		began := time.Now()
		select {
		case <-l.stop:
			return
		case <-time.After(nap):
		}
		if late := time.Since(began) - nap; late > usual {
			l.late.Add(int64(late))
		}
	}
}

func (l *Load) worker(place string, i int, shape Shape) *worker {
	w := &worker{load: l, name: place, span: shape.Span, pace: shape.Pace, id: block.VolumeID{UUID: block.NewUUID()}, random: l.t.Random(), buf: AlignedBlock()}
	w.log = checker.New(w.id, loadBlock, false)
	info, err := os.Stat(place)
	l.t.Check(err, "the load's place")
	if info.IsDir() {
		w.name = filepath.Join(place, fmt.Sprintf("load.%d", i))
	} else {
		w.base = int64(i) * shape.Span
	}
	w.file, err = os.OpenFile(w.name, os.O_RDWR|os.O_CREATE, 0o600)
	l.t.Check(err, "the load's file")
	return w
}

func AlignedBlock() []byte {
	raw := make([]byte, 2*loadBlock)
	skip := -int(uintptr(unsafe.Pointer(&raw[0]))) & (loadBlock - 1)
	return raw[skip : skip+loadBlock]
}

func (w *worker) run() {
	for {
		select {
		case <-w.load.stop:
			return
		default:
		}
		began := time.Since(w.load.start)
		w.began.Store(int64(began))
		err := w.write()
		took := int64(time.Since(w.load.start) - began)
		w.began.Store(0)
		w.longest.Store(max(w.longest.Load(), took)) // Stall may take a value away meanwhile, never add one
		if err != nil {
			w.load.t.Errorf("load: after %.2f s: %v", time.Duration(took).Seconds(), err)
			return
		}
		w.ops.Add(1)
		time.Sleep(w.pace)
	}
}

// write writes one block and syncs it. The page cache answers reads at once; only synced data is
// durable.
func (w *worker) write() error {
	off := w.random.Int64N(w.span/loadBlock) * loadBlock
	entry := w.log.Write(off, loadBlock, false)
	entry.Fill(w.buf)
	if _, err := w.file.WriteAt(w.buf, w.base+off); err != nil {
		return err
	}
	entry.Acked()
	flush := w.log.Flush()
	if err := w.file.Sync(); err != nil {
		return err
	}
	flush.Acked()
	return nil
}

// Ops is how many writes were synced so far.
func (l *Load) Ops() (n int64) {
	for _, w := range l.workers {
		n += w.ops.Load()
	}
	return n
}

// Steady waits until every worker has finished an operation that began after the call.
func (l *Load) Steady(limit time.Duration) {
	wanted := make([]int64, len(l.workers))
	for i, w := range l.workers {
		wanted[i] = w.ops.Load() + 2
	}
	l.t.Eventually(limit, "the load goes on", func() bool {
		if l.t.Failed() {
			l.t.Fatalf("the load failed")
		}
		for i, w := range l.workers {
			if w.ops.Load() < wanted[i] {
				return false
			}
		}
		return true
	})
}

// Stall is the longest operation since the last call, those under way included.
func (l *Load) Stall() time.Duration {
	l.late.Store(0)
	var longest int64
	for _, w := range l.workers {
		longest = max(longest, w.longest.Swap(0))
		if began := w.began.Load(); began != 0 {
			longest = max(longest, int64(time.Since(l.start))-began)
		}
	}
	return time.Duration(longest)
}

const (
	// resendTime is how long after a reconnect the kernel may take to send a request again.
	resendTime = 2 * time.Second
	// requestTimeout applies to a device with several sockets, and during a resize.
	requestTimeout = 3 * time.Second
)

// slowness is the allowance beyond the documented bound for a guest on the host's clock, where it
// is ten times slower than real hardware. It is 2 s, plus a request timeout if the receiver of a
// device with several sockets stalled (nbd/kernel/DESIGN.md), which happens when CPU is scarce. The
// bound is printed next to the measurement.
const slowness = 2*time.Second + requestTimeout

// Outage runs a fault from its beginning until it is healed, waits until the load resumes, and
// fails the scenario if an operation took much longer than the documented bound: max(outage +
// resendTime, requestTimeout) + 1 s. It prints and returns the longest.
func (l *Load) Outage(what string, fault func()) time.Duration {
	l.Steady(30 * time.Second)
	l.Stall()
	began := time.Now()
	fault()
	outage := time.Since(began)
	allowed := max(outage+resendTime, requestTimeout) + time.Second
	l.Steady(allowed + 30*time.Second)
	late := time.Duration(l.late.Load())
	if l.t.Scenario.CPUs > 1 {
		late += slowness
	}
	stall := l.Stall()
	l.t.Figure("%s: outage %.2f s, stall %.2f s of at most %.2f s, %d writes so far", what, outage.Seconds(), stall.Seconds(), allowed.Seconds(), l.Ops())
	if stall > allowed+late {
		l.t.Errorf("%s: a stall of %.2f s; allowed are %.2f s", what, stall.Seconds(), allowed.Seconds())
	}
	return stall
}

// Quiet runs an action that must not affect the load: no operation may take longer than allowed.
func (l *Load) Quiet(what string, allowed time.Duration, f func()) {
	l.Steady(30 * time.Second)
	l.Stall()
	f()
	l.Steady(30 * time.Second)
	late := time.Duration(l.late.Load())
	stall := l.Stall()
	l.t.Figure("%s: longest write %.2f s, %d writes so far", what, stall.Seconds(), l.Ops())
	if stall > allowed+late {
		l.t.Errorf("%s: a write took %.2f s; allowed are %.2f s", what, stall.Seconds(), allowed.Seconds())
	}
}

// Stop ends the workload and verifies all that it wrote, past the page cache.
func (l *Load) Stop() {
	l.end()
	for _, w := range l.workers {
		l.t.Check(w.verify(), "load: verify")
	}
	l.t.Logf("load: %d writes verified", l.Ops())
}

func (l *Load) end() {
	select {
	case <-l.stop:
		return
	default:
		close(l.stop)
	}
	ended := make(chan struct{})
	go func() { defer close(ended); l.done.Wait() }()
	select {
	case <-ended:
	case <-time.After(60 * time.Second):
		l.t.Errorf("load: the writes do not end: %v", blockedTasks())
		return
	}
	for _, w := range l.workers {
		_ = w.file.Close()
	}
}

// verify reads every block of the span from the device.
func (w *worker) verify() error {
	f, err := os.OpenFile(w.name, os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	for off := int64(0); off < w.span; off += loadBlock {
		n, err := f.ReadAt(w.buf, w.base+off)
		if errors.Is(err, io.EOF) { // a file's end
			clear(w.buf[n:])
			err = nil
		}
		if err != nil {
			return err
		}
		if err := w.log.Read(off).Returned(w.buf); err != nil {
			return fmt.Errorf("%s: %w", w.name, err)
		}
	}
	return nil
}
