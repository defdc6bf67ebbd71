package rig

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/checker"
)

// BlockSize is the default length of a Writer's requests.
const BlockSize = 4096

// Load describes the requests of a Writer. The writer sends no flushes.
type Load struct {
	// Offsets are the distinct blocks to overwrite in a cycle. The writer's memory follows their
	// number, not the volume's size. Default: 1,024 blocks scattered over the volume.
	Offsets []int64
	Size    int  // of a block, in bytes; default BlockSize. Another size needs Offsets.
	Rate    int  // most writes per second, without catching up after a pause; default: unlimited
	Depth   int  // most writes in flight; default 1
	Durable bool // write with FUA
	// ReadBack verifies each block before overwriting it, so that no overwrite hides a lost write.
	// Device counters then include those reads.
	ReadBack bool
}

// Scatter picks one block from each of n equal parts of [from, to), or every block if there are
// fewer, and shuffles their offsets. Equal arguments give equal results.
func Scatter(from, to int64, n int) []int64 {
	random, blocks := rand.New(rand.NewPCG(1, 1)), (to-from)/BlockSize
	parts := min(int64(n), blocks)
	offsets := make([]int64, parts)
	for i, part := range random.Perm(len(offsets)) {
		first, end := blocks*int64(part)/parts, blocks*int64(part+1)/parts
		offsets[i] = from + (first+random.Int64N(end-first))*BlockSize
	}
	return offsets
}

// Progress is what a Writer has completed.
type Progress struct {
	Writes       int64         // acknowledged
	LongestPause time.Duration // of one write, including its ReadBack
}

// Writer writes to a volume until it is stopped. A failed request fails the test. Its methods are
// safe for concurrent use.
type Writer struct {
	conn    *client.Client
	load    Load
	log     *checker.Log
	slots   []slot // one for each of load.Offsets
	started atomic.Int64
	cancel  context.CancelFunc
	workers sync.WaitGroup
	failed  atomic.Bool

	mu       sync.Mutex
	progress Progress
}

// slot serialises the requests for one block.
type slot struct {
	sync.Mutex
	written bool // until then, the block's content is unknown
}

// StartWriter starts to write. On a client from Cluster.Follow the writer survives failovers and
// restarts; on one from Dial, the connection must survive.
func StartWriter(t testing.TB, conn *client.Client, load Load) *Writer {
	if len(load.Offsets) == 0 {
		load.Offsets = Scatter(0, conn.Export().Size, 1024)
	}
	load.Size = cmp.Or(load.Size, BlockSize)
	// A new id tells this writer's blocks from an earlier writer's. No acknowledged write may be
	// lost, so the log treats all as durable.
	log := checker.New(block.VolumeID{UUID: block.NewUUID()}, load.Size, true)
	ctx, cancel := context.WithCancel(t.Context())
	w := &Writer{conn: conn, load: load, log: log, slots: make([]slot, len(load.Offsets)), cancel: cancel}
	var pace <-chan time.Time
	if load.Rate > 0 {
		pace = time.Tick(time.Second / time.Duration(load.Rate))
	}
	for range cmp.Or(load.Depth, 1) {
		w.workers.Go(func() {
			if err := w.run(ctx, pace); err != nil && t.Context().Err() == nil && !w.failed.Swap(true) {
				t.Errorf("the writer failed after %d writes: %v", w.Progress().Writes, err)
				cancel()
			}
		})
	}
	t.Cleanup(func() {
		conn.Abort()
		w.workers.Wait()
	})
	return w
}

func (w *Writer) run(ctx context.Context, pace <-chan time.Time) error {
	p := make([]byte, w.load.Size)
	for ctx.Err() == nil {
		if pace != nil {
			select {
			case <-pace:
			case <-ctx.Done():
				return nil
			}
		}
		i, began := int(w.started.Add(1)-1)%len(w.slots), time.Now()
		if w.load.ReadBack {
			if err := w.verify(i, p); err != nil {
				return err
			}
		}
		if err := w.write(i, p); err != nil {
			return err
		}
		w.mu.Lock()
		w.progress = Progress{w.progress.Writes + 1, max(w.progress.LongestPause, time.Since(began))}
		w.mu.Unlock()
	}
	return nil
}

func (w *Writer) write(i int, p []byte) (err error) {
	s, off := &w.slots[i], w.load.Offsets[i]
	s.Lock()
	defer s.Unlock()
	write := w.log.Write(off, int64(len(p)), w.load.Durable)
	write.Fill(p)
	if w.load.Durable {
		err = w.conn.WriteDurable(p, off)
	} else {
		_, err = w.conn.WriteAt(p, off)
	}
	if err != nil {
		return fmt.Errorf("writing at %d: %w", off, err)
	}
	write.Acked()
	s.written = true
	return nil
}

func (w *Writer) verify(i int, p []byte) error {
	s, off := &w.slots[i], w.load.Offsets[i]
	s.Lock()
	defer s.Unlock()
	if !s.written {
		return nil
	}
	read := w.log.Read(off)
	if _, err := w.conn.ReadAt(p, off); err != nil {
		read.Failed()
		return fmt.Errorf("reading at %d: %w", off, err)
	}
	return read.Returned(p)
}

// Progress returns the totals so far.
func (w *Writer) Progress() Progress {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.progress
}

// Await waits for n more acknowledged writes. It ends the test if the writer fails or stalls.
func (w *Writer) Await(t testing.TB, n int64) {
	t.Helper()
	seen := w.Progress().Writes
	for goal := seen + n; seen < goal; seen = w.Progress().Writes {
		testkit.Eventually(t, timeout, "a write is acknowledged", func() bool {
			return w.failed.Load() || w.Progress().Writes > seen
		})
		if w.failed.Load() {
			t.Fatal("the writer has failed")
		}
	}
}

// Verify checks that each block holds its last acknowledged write. The writer may be running.
func (w *Writer) Verify() error {
	p := make([]byte, w.load.Size)
	for i := range w.slots {
		if err := w.verify(i, p); err != nil {
			return err
		}
	}
	return nil
}

// Drain ends the load of all writers at once, and waits for the writes in flight.
func Drain(t testing.TB, writers ...*Writer) {
	t.Helper()
	for _, w := range writers {
		w.cancel()
	}
	for _, w := range writers {
		if w.workers.Wait(); w.failed.Load() {
			t.Fatal("the writer has failed")
		}
	}
}

// Stop waits for the writes in flight, verifies the volume and returns the totals. The client stays
// open until the test ends.
func (w *Writer) Stop(t testing.TB) Progress {
	t.Helper()
	if w.Progress().Writes == 0 {
		w.Await(t, 1) // or there would be nothing to verify
	}
	Drain(t, w)
	testkit.Check(t, w.Verify())
	p := w.Progress()
	t.Logf("%d writes; the longest pause was %v", p.Writes, p.LongestPause)
	return p
}
