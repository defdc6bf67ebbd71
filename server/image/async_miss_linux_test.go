package image

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// watchedFile counts the blocking reads and writes of a file, and can delay them.
type watchedFile struct {
	vfs.File
	calls      atomic.Int64
	beforeCall func() error
	noSubmit   bool
}

func (f *watchedFile) call(do func([]byte, int64) (int, error), p []byte, off int64) (int, error) {
	if f.calls.Add(1); f.beforeCall != nil {
		if err := f.beforeCall(); err != nil {
			return 0, err
		}
	}
	return do(p, off)
}

func (f *watchedFile) ReadAt(p []byte, off int64) (int, error) { return f.call(f.File.ReadAt, p, off) }
func (f *watchedFile) WriteAt(p []byte, off int64) (int, error) {
	return f.call(f.File.WriteAt, p, off)
}
func (f *watchedFile) TryReadAt([]byte, int64) (int, error) { return 0, vfs.ErrWouldBlock }

func (f *watchedFile) Submit(wait bool) {
	if !f.noSubmit {
		f.File.Submit(wait)
	}
}

// sumsFS is the real file system, except that a test can wrap the one head.sum that it opens.
type (
	sumsFS struct {
		vfs.OS
		sums *sumsFile
	}
	sumsDir struct {
		vfs.Dir
		sums *sumsFile
	}
	sumsFile struct{ vfs.File }
)

func (fs sumsFS) OpenDir(path string) (vfs.Dir, error) {
	dir, err := fs.OS.OpenDir(path)
	return sumsDir{dir, fs.sums}, err
}

func (d sumsDir) OpenDir(name string) (vfs.Dir, error) {
	dir, err := d.Dir.OpenDir(name)
	return sumsDir{dir, d.sums}, err
}

func (d sumsDir) Rename(name string, to vfs.Dir, newName string) error {
	return d.Dir.Rename(name, to.(sumsDir).Dir, newName)
}

func (d sumsDir) Open(name string, flag vfs.Flag) (vfs.File, error) {
	f, err := d.Dir.Open(name, flag)
	if err != nil || name != sums.FileName {
		return f, err
	}
	d.sums.File = f
	return d.sums, nil
}

const (
	missDepth  = 32 // requests in flight
	missCached = 16 // pages
)

// missLab is an image on a direct XFS disk, with many more pages than its cache holds.
type missLab struct {
	*Image
	t      *testing.T
	data   *watchedFile
	sums   sumsFile
	device uint64
	places []int64 // a block of each page, filled with 'a'; in random order
	done   outcome
}

func newMissLab(t *testing.T, pages int) *missLab {
	c := labConfig()
	_, c.Path = loopdisk.MountTemp(t, "xfs")
	c.InstanceFile, c.Mode, c.Cache = t.TempDir()+"/disk.json", Direct, NewCacheBudget(missCached*cachedPageCost)
	c.Geometry.ExtentSize = 64 << 20
	_, err := Init(vfs.OS{}, c.Path, c.Cluster, c.Geometry)
	var st unix.Stat_t
	testkit.Check(t, errors.Join(err, unix.Stat(c.Path, &st)))
	l := &missLab{t: t, device: st.Dev, done: make(outcome, missDepth)}
	i := summedImage(t, openDisk(t, sumsFS{sums: &l.sums}, func(d *Config) { *d = c }), volA, int64(pages)*index.PageSpan)
	l.Image = i
	for _, n := range rand.New(rand.NewPCG(1, 2)).Perm(pages) {
		at, _ := i.source().Sums.Layout.Span(int64(n))
		at += grain // the first block would look like part of a stream
		l.places = append(l.places, at)
		testkit.Check(t, do(i, put(1, at, blocksOf("a"))))
	}
	l.data = &watchedFile{File: i.source().Data.Raw}
	i.source().Data.Raw = l.data
	l.dropPages()
	return l
}

// dropPages leaves the pages only on the device.
func (l *missLab) dropPages() {
	testkit.Check(l.t, l.source().Checkpoint(index.NoRegions))
	l.source().Sums.DiscardAll()
	testkit.Check(l.t, l.source().Sums.File().Evict())
}

// watchSums must be called while no request is in flight.
func (l *missLab) watchSums(beforeCall func() error) *watchedFile {
	watched := &watchedFile{File: l.sums.File, beforeCall: beforeCall}
	l.sums.File = watched
	return watched
}

func (l *missLab) deviceIO() blockstat.Stat {
	return testkit.Must(blockstat.Of(unix.Major(l.device), unix.Minor(l.device)))
}

// request returns a write of 'b', or a read into unaligned memory as for a client.
func (*missLab) request(op block.Op, at int64) *block.IO {
	if op == block.OpWrite {
		return put(2, at, aligned(blocksOf("b")))
	}
	return &block.IO{Op: op, Offset: at, Length: grain, Data: make([]byte, grain+16)[16:]}
}

func (l *missLab) start(w *block.IO, wait bool) {
	if w.Op == block.OpWrite {
		testkit.Check(l.t, l.Reserve(w))
	}
	if !l.post(w, l.done) {
		l.t.Fatalf("the %s at %d needs the blocking path", w.Op, w.Offset)
	}
	l.Submit(wait)
}

func (l *missLab) await(requests int) {
	for range requests {
		testkit.Check(l.t, <-l.done)
	}
}

// sweep sends a request to every place.
func (l *missLab) sweep(op block.Op) (requests []*block.IO) {
	for n, at := range l.places {
		if n >= missDepth {
			l.await(1)
		}
		requests = append(requests, l.request(op, at))
		l.start(requests[n], n%2 == 0)
	}
	l.await(missDepth)
	return requests
}

// Nothing trims the cache here, so the writes find all its pages dirty.
func TestMissesStayAsynchronous(t *testing.T) {
	t.Parallel()
	for _, pages := range []int{160, 1600} {
		t.Run(fmt.Sprint(pages, " pages"), func(t *testing.T) {
			l := newMissLab(t, pages)
			for _, c := range []struct {
				op            block.Op
				cold          bool    // the page cache is empty
				read, written float64 // blocks per request at the device
			}{{block.OpWrite, true, 1, 2}, {block.OpRead, true, 2, 0}, {block.OpRead, false, 1, 0}} {
				if c.cold {
					l.dropPages()
				}
				before := l.deviceIO()
				for _, w := range l.sweep(c.op) {
					isAll(t, w.Data, 'b')
				}
				testkit.Check(t, l.source().Checkpoint(index.NoRegions))
				after, bytes := l.deviceIO(), float64(pages*grain)
				read, written := float64(after.ReadBytes-before.ReadBytes)/bytes, float64(after.WrittenBytes-before.WrittenBytes)/bytes
				t.Logf("%s, cold %v: %.2f blocks read and %.2f written per request", c.op, c.cold, read, written)
				if read > c.read+0.5 || written > c.written+0.5 { // the file system has I/O of its own
					t.Errorf("want %v and %v", c.read, c.written)
				}
			}
			pages := l.disk.Integrity().CacheBytes / cachedPageCost
			if calls, pinned := l.data.calls.Load(), l.holdsPages(); calls != 0 || pinned || pages > missCached {
				t.Errorf("%d blocking transfers, %d pages, some pinned: %t", calls, pages, pinned)
			}
		})
	}
}

func TestPagesAreReadWithoutWaitingForTheData(t *testing.T) {
	t.Parallel()
	l := newMissLab(t, 2*missDepth)
	expect := func(pages uint64) (await func() error) {
		l.dropPages()
		target := l.deviceIO().ReadBytes + pages*index.PageSize
		return func() error {
			testkit.Eventually(t, time.Minute, "the reads of the pages", func() bool { return l.deviceIO().ReadBytes >= target })
			return nil
		}
	}
	defer l.data.File.Submit(true) // or the disk could not close after a failure
	l.data.noSubmit = true
	for _, op := range []block.Op{block.OpRead, block.OpWrite} {
		await := expect(missDepth)
		for _, at := range l.places[:missDepth] {
			l.start(l.request(op, at), false)
		}
		await()
		l.data.File.Submit(true)
		l.await(missDepth)
	}
	l.data.beforeCall = expect(1)
	get(t, l.Image, 0, grain)
	l.data.beforeCall = expect(1)
	testkit.Check(t, do(l.Image, l.request(block.OpWrite, 0)))
}

// The blocks are holes, so the device reads only pages.
func TestAStreamReadsPagesAhead(t *testing.T) {
	t.Parallel()
	const pages = 128
	l := newMissLab(t, pages)
	before := l.deviceIO().Reads
	for n := range int64(pages) {
		start, _ := l.source().Sums.Layout.Span(n)
		get(t, l.Image, start, grain)
	}
	if reads := l.deviceIO().Reads - before; reads > pages/8 {
		t.Errorf("%d device reads for %d pages", reads, pages)
	}
}

func TestWritesThatAwaitPagesShareThreadsAndStayStale(t *testing.T) {
	t.Parallel()
	l, arrived := newMissLab(t, missDepth), make(chan struct{})
	sums := l.watchSums(func() error { <-arrived; return nil })
	func() {
		defer close(arrived)
		for _, at := range l.places {
			l.start(l.request(block.OpWrite, at), true) // each transfer is alone, and so synchronous
		}
		testkit.Eventually(t, time.Minute, "reads of pages", func() bool { return sums.calls.Load() >= pageWaiters })
		testkit.Check(t, errors.Join(l.Checkpoint(), l.Checkpoint(), l.content.Checkpoint(index.IdleExtents)))
		if blocked := sums.calls.Load(); blocked != pageWaiters || len(l.done) > 0 || len(l.stale()) != 2 {
			t.Errorf("%d blocked threads, %d completed writes, stale: %x", blocked, len(l.done), l.stale())
		}
	}()
	l.await(missDepth)
}

func TestMissesFindBadBlocks(t *testing.T) {
	t.Parallel()
	l := newMissLab(t, 2)
	for _, cold := range []bool{true, false} {
		missing := func(w *block.IO) error {
			if l.dropPages(); !cold {
				testkit.Check(t, device.ReadUpTo(l.source().Sums.File(), make([]byte, 2*index.PageSize), 0))
			}
			l.start(w, true)
			return <-l.done
		}
		write := put(2, index.PageSpan-grain, aligned(blocksOf("xy"))) // in two pages
		read := &block.IO{Op: block.OpRead, Offset: write.Offset, Length: write.Length, Data: vfs.AlignedBuffer(2 * grain)}
		testkit.Check(t, do(l.Image, write))
		for _, bad := range []int64{index.PageSpan - grain, index.PageSpan} {
			tamper(t, l.Image, bad, []byte{1})
			want(t, missing(read), block.ErrCorrupt)
			testkit.Check(t, verdict(l.Image, block.CondemnBlind, bad, 0))
			testkit.Check(t, missing(write))
			l.source().Sums.DiscardAll() // the end of the verdict must be stored already
			hasCondition(t, l.Image, index.PageSpan-grain, block.Good)
			hasCondition(t, l.Image, index.PageSpan, block.Good)
		}
	}
	l.dropPages()
	l.watchSums(func() error { return block.ErrUnavailable })
	l.start(l.request(block.OpRead, 0), true)
	want(t, <-l.done, block.ErrUnavailable)
	l.start(l.request(block.OpWrite, 0), true)
	want(t, <-l.done, block.ErrIO)
	want(t, l.disk.Err(), block.ErrIO)
}

func TestMissesDoNotAllocate(t *testing.T) {
	l, n := newMissLab(t, 4*missCached), 0
	for _, op := range []block.Op{block.OpRead, block.OpWrite} {
		w := l.request(op, 0)
		allocations := testkit.SteadyAllocs(50, func() {
			n++
			w.Offset, w.Data[0] = l.places[n%len(l.places)], byte(n)
			l.start(w, n%2 == 0)
			l.await(1)
		})
		if allocations > 0 && !testkit.Race { // the race detector makes pools drop buffers
			t.Errorf("a %s allocates %v times", op, allocations)
		}
	}
}

func TestSmallRequestsNeedNoLargeBuffer(t *testing.T) {
	i := realSummed(t, Direct)
	for range bounceCount {
		defer i.disk.device.Buffers.Put(i.disk.device.Buffers.Get())
	}
	p := fill('a', device.MaxBounce+16)[16:]
	var err error
	requests := func() { err = errors.Join(do(i, put(1, 0, p)), do(i, put(1, 512, p[:grain])), i.ReadAt(p, 0)) }
	if !device.CallWithin(time.Minute, requests, func() {}) {
		t.Fatal("a request waits for a large buffer")
	}
	testkit.Check(t, err)
	isAll(t, p, 'a')
}
