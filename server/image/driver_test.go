package image

import (
	"cmp"
	"errors"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// driver executes concurrent requests as a replica does: it tries the non-blocking calls and Post,
// and falls back to the blocking ones. The models, power cuts and fault sweeps share it.
//
// It runs everything on the test's goroutine, so its seed determines the order. Blocking tasks run
// one at a time. Between their file operations, further requests start, and posted transfers
// advance, complete or fail.
type driver struct {
	t      testing.TB
	random *rand.Rand
	queue  *vfstest.Queue
	seen   *paths
	burst
}

// burst is the state of one call of run.
type burst struct {
	image       *Image     // nil outside run
	requests    []*request // not yet completed, in order of arrival
	unsettled   int
	tasks       []func()
	interleaved bool // a file operation is interrupted
	saving      bool // that operation is on a log
	operations  int
	err         error
}

// maxOperations is far more file operations than a burst needs, unless it is in an endless loop.
const maxOperations = 5000

// request is a read or a change, or else a blocking call such as Sync.
type request struct {
	io   *block.IO
	call func() error
	// If set, begin is called when the request starts, and acknowledged when it has succeeded.
	begin, acknowledged func()

	driver  *driver
	started bool
}

// paths counts how a driver's requests were executed.
type paths struct {
	posted     int // asynchronous writes to head.img
	concurrent int // those that completed while another transfer was in flight
	duringSave int // writes that queued for a save while a log was in use
	durable    int // those that carried their own sync
	blocking   int
}

// require fails a test that has missed one of the paths. A single chosen seed may do so.
func (p *paths) require(t testing.TB, saves bool) {
	t.Helper()
	t.Logf("paths taken: %+v", *p)
	if os.Getenv("SEED") == "" && (p.concurrent == 0 || p.blocking == 0 || saves && p.duringSave == 0) {
		t.Error("the requests have missed a path")
	}
}

func newDriver(t testing.TB) *driver {
	d := &driver{t: t}
	d.reseed(0, new(paths))
	return d
}

// reseed selects another order of events, and counts the paths in seen from now on.
func (d *driver) reseed(seed uint64, seen *paths) {
	d.random, d.seen = rand.New(rand.NewPCG(seed, 4)), seen
}

// open opens the disk whose images run accepts. It abandons any burst that a panic has interrupted,
// as a killed process does. The disk of such a burst cannot be closed.
func (d *driver) open(fs vfs.FS, hook vfstest.Hook, c Config) (*Disk, error) {
	d.burst, d.queue = burst{}, vfstest.NewQueue(d.random.Uint64())
	d.queue.Keep = func(op vfstest.Op) bool { return d.image != nil && isPostedWrite(op) && !d.oneIn(4) }
	c.Hooks = &Hooks{Go: d.spawn}
	return Open(d.queue.Inject(fs, func(op vfstest.Op) error {
		if d.image != nil {
			d.interleave(op)
		}
		return hook(op)
	}), c)
}

func isPostedWrite(op vfstest.Op) bool {
	return op.Posted && op.Kind == "write" && op.Name == datafile.FileName
}

func (d *driver) oneIn(n int) bool { return d.random.IntN(n) == 0 }

func (d *driver) spawn(task func()) { d.tasks = append(d.tasks, task) }

// write runs changes concurrently.
func (d *driver) write(i *Image, changes ...*block.IO) error {
	var requests []*request
	for _, w := range changes {
		requests = append(requests, &request{io: w})
	}
	return d.run(i, requests...)
}

// run executes requests concurrently. Those that share a block run in order, as under the primary's
// range lock. After an error, it starts no further request.
func (d *driver) run(i *Image, requests ...*request) error {
	d.burst = burst{image: i}
	for _, r := range requests {
		if r.driver = d; r.changes() {
			if d.err = i.Reserve(r.io); d.err != nil {
				break
			}
		}
		d.requests = append(d.requests, r)
	}
	d.queue.DeclineOneIn, d.queue.FailOneIn = 16, 8
	for len(d.startable())+len(d.tasks)+len(d.queue.InFlight()) > 0 {
		if len(d.tasks) == 0 || !d.oneIn(2) {
			d.event()
			continue
		}
		n := d.random.IntN(len(d.tasks))
		task := d.tasks[n]
		d.tasks = slices.Delete(d.tasks, n, n+1)
		task()
	}
	if d.unsettled != 0 {
		d.t.Fatalf("%d requests were not settled exactly once", d.unsettled)
	}
	for _, r := range d.requests {
		if r.changes() {
			i.Release(r.io)
		}
	}
	if held := i.disk.device.Space.Held(); held != 0 {
		d.t.Fatalf("%d bytes of credit are still held", held)
	}
	testkit.Check(d.t, i.checkInvariants())
	d.image, d.queue.DeclineOneIn, d.queue.FailOneIn = nil, 0, 0
	return d.err
}

// interleave lets other requests proceed while a file operation waits for the device.
func (d *driver) interleave(op vfstest.Op) {
	if d.operations++; d.operations == maxOperations {
		d.t.Fatalf("the requests are still running after %d file operations", maxOperations)
	}
	if isPostedWrite(op) {
		d.seen.posted++
		d.seen.concurrent += min(1, len(d.queue.InFlight()))
	}
	if op.Posted && op.Kind == "datasync" {
		d.seen.durable++
	}
	if d.interleaved || !slices.Contains([]string{"read", "write", "datasync"}, op.Kind) {
		return
	}
	d.interleaved, d.saving = true, strings.HasSuffix(op.Name, ".log")
	for d.oneIn(3) || op.Kind == "datasync" && d.oneIn(2) {
		d.event()
	}
	d.interleaved, d.saving = false, false
}

// event takes a random step that waits for no other request.
func (d *driver) event() {
	switch d.random.IntN(4) {
	case 0:
		d.queue.Advance()
	case 1:
		list := d.queue.InFlight()
		d.random.Shuffle(len(list), func(a, b int) { list[a], list[b] = list[b], list[a] })
		d.queue.Complete(list[:min(len(list), 1+d.random.IntN(2))]...)
	default:
		for n := 1 + d.random.IntN(3); n > 0 && len(d.startable()) > 0; n-- {
			d.start(d.startable()[0])
		}
		d.image.Submit(!d.interleaved && d.oneIn(3))
	}
}

func (d *driver) startable() (list []*request) {
	for n, r := range d.requests {
		if d.err == nil && !r.started && !slices.ContainsFunc(d.requests[:n], r.overlaps) {
			list = append(list, r)
		}
	}
	return list
}

func (d *driver) start(r *request) {
	d.unsettled++
	if r.started = true; r.begin != nil {
		r.begin()
	}
	i, w := d.image, r.io
	if w != nil && w.Op == block.OpWrite && !d.oneIn(16) {
		w.Data = aligned(w.Data)
	}
	switch {
	case w == nil:
		d.spawn(func() { r.end(r.call()) })
	case !d.oneIn(16) && (d.inline(r) || d.post(r)):
	case w.Op == block.OpRead:
		d.spawn(func() { r.end(i.ReadAt(w.Data, w.Offset)) })
	default:
		d.seen.blocking++
		d.spawn(func() { r.end(i.Write(w)) })
	}
}

// post posts a request, and some writes as commits.
func (d *driver) post(r *request) bool {
	post := d.image.post
	if r.changes() && d.oneIn(2) {
		post = d.image.postCommit
	}
	posted := post(r.io, r)
	if a := index.WriteOf(r.io); posted && d.saving && r.changes() && !d.image.handle.Index.IsSaved(&a) {
		d.seen.duringSave++
	}
	return posted
}

// inline tries to execute a request in the page cache.
func (d *driver) inline(r *request) bool {
	accepted, err := d.image.cached(r.io)
	if accepted {
		r.end(err)
	}
	return accepted
}

// read returns a request that passes the content of a range to check.
func (d *driver) read(off, length int64, check func([]byte)) *request {
	skew := int64(d.random.IntN(2)) // a client's data follows a header in memory
	p := vfs.AlignedBuffer(int(grid.Up(length + skew)))[skew:][:length]
	return &request{io: &block.IO{Op: block.OpRead, Offset: off, Length: length, Data: p}, acknowledged: func() { check(p) }}
}

func (r *request) changes() bool { return r.io != nil && r.io.Op != block.OpRead }

func (r *request) overlaps(other *request) bool {
	a, b := r.io, other.io
	return a != nil && b != nil && grid.Down(a.Offset) < b.Offset+b.Length && grid.Down(b.Offset) < a.Offset+a.Length
}

func (r *request) end(err error) {
	r.Complete(err)
	r.Settle()
}

// Complete implements block.Completion.
func (r *request) Complete(err error) {
	d := r.driver
	n := slices.Index(d.requests, r)
	if n < 0 {
		d.t.Fatal("a request was completed twice")
	}
	if errors.Is(d.err, block.ErrNoSpace) { // callers expect it, so it must not hide another error
		d.err = cmp.Or(err, d.err)
	}
	d.requests, d.err = slices.Delete(d.requests, n, n+1), cmp.Or(d.err, err)
	if err == nil && r.acknowledged != nil {
		r.acknowledged()
	}
}

// Settle implements block.Completion.
func (r *request) Settle() {
	if r.driver.unsettled--; slices.Contains(r.driver.requests, r) {
		r.driver.t.Fatal("a request was settled before it was completed")
	}
}
