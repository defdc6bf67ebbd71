package link

import (
	"context"
	"fmt"
	"hash/crc64"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func id(b byte) block.UUID { return block.UUID{0: b, 15: b} }

var hello = Hello{
	Cluster: block.ClusterID{UUID: id(1)}, Disk: block.DiskID{UUID: id(2)}, Volume: block.VolumeID{UUID: id(3)},
	Name: "data", Size: 64 << 20, Version: 7, Policy: map[string]string{"replicas": "3"},
}

// memReplica is an in-memory replica: quick, slow (nothing completes inline) or held (nothing
// completes until the gate is closed). It can accept cached writes, or posted reads and writes.
type memReplica struct {
	hello  Hello
	slow   bool
	cached bool
	posts  bool
	gate   chan struct{}
	begun  []func() // posted and not submitted
	told   atomic.Int32

	reserveWaits bool // for the gate

	mu        sync.Mutex
	data      []byte
	sealed    block.Generation
	allocated []block.GroupIndex
	credits   int
	full      bool
	calls     []string
	running   int
	err       error // of every write
}

func newReplica() *memReplica { return &memReplica{data: make([]byte, hello.Size), sealed: 1} }

// handle is one connection's access to a memReplica.
type handle struct {
	*memReplica
	queue *iosched.Queue
}

func (m *memReplica) open() handle { return handle{m, iosched.New(nil).Queue(m)} }

func (h handle) Start(r iosched.Request, in *iosched.Batch) { h.queue.Start(r, in) }

func (handle) Disk() block.DiskID        { return hello.Disk }
func (handle) Remote() bool              { return false }
func (handle) Congested() bool           { return false }
func (handle) Standstill() time.Duration { return 0 }
func (handle) Shared() bool              { return false }
func (handle) Err() error                { return nil }
func (handle) Close()                    {}

func (m *memReplica) check(off, length int64) error {
	if off+length > int64(len(m.data)) {
		return fmt.Errorf("%w: beyond the end", block.ErrInvalid)
	}
	return nil
}

func (m *memReplica) stale(g block.Generation) error {
	if g != m.sealed {
		return fmt.Errorf("%w: generation %d at %d", block.ErrStale, g, m.sealed)
	}
	return nil
}

func (m *memReplica) note(format string, args ...any) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.calls = append(m.calls, fmt.Sprintf(format, args...))
}

// begin counts an operation that may block, holds it, and takes mu; end ends it.
func (m *memReplica) begin() {
	m.mu.Lock()
	m.running++
	m.mu.Unlock()
	if m.gate != nil {
		<-m.gate
	}
	m.mu.Lock()
}

func (m *memReplica) end() {
	m.running--
	m.mu.Unlock()
}

func (m *memReplica) Seal(_ context.Context, by block.Seal) (block.Sealed, error) {
	m.begin()
	defer m.end()
	if by.Generation < m.sealed {
		return block.Sealed{}, m.stale(by.Generation)
	}
	s := block.Sealed{
		Incarnation: block.Incarnation{Boot: id(4), Process: id(5), Instance: id(6)},
		Generation:  m.sealed, Suspect: by.Checksums, Layouts: by.Layouts, Unflushed: true, Lost: []block.ExtentIndex{3, 1 << 20}, Unsettled: []block.GroupIndex{4, 1 << 16},
	}
	m.sealed, m.allocated = by.Generation, by.Allocated
	m.calls = append(m.calls, fmt.Sprintf("seal %+v", by))
	return s, nil
}

func (m *memReplica) GrantLease(_ context.Context, g block.Generation) error {
	m.note("promise %d", g)
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.stale(g)
}

func (m *memReplica) EndLease(g block.Generation) { m.note("end promise %d", g) }

func (m *memReplica) Allocate(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.note("birth %d %v", g, groups)
	return nil
}

func (m *memReplica) Restore(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.note("birth %d %v", g, groups)
	return nil
}

func (m *memReplica) Arrive(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.begin()
	defer m.end()
	m.calls = append(m.calls, fmt.Sprintf("arrive %d %v", g, groups))
	return nil
}

func (m *memReplica) Settle(_ context.Context, g block.Generation, here, gone []block.GroupIndex) error {
	m.note("settle %d %v %v", g, here, gone)
	return nil
}

func (m *memReplica) StartClone(_ context.Context, g block.Generation, clone block.Clone) error {
	m.begin()
	defer m.end()
	m.calls = append(m.calls, fmt.Sprintf("cut %d %+v", g, clone))
	return nil
}

func (m *memReplica) FinishClone(_ context.Context, g block.Generation, volume block.VolumeID) error {
	m.note("finish cut %d %v", g, volume)
	return nil
}

func (m *memReplica) AbortClone(g block.Generation, volume block.VolumeID) {
	m.note("end cut %d %v", g, volume)
}

func (m *memReplica) Grow(_ context.Context, g block.Generation, size int64) error {
	m.note("grow %d %d", g, size)
	return nil
}

func (m *memReplica) StoreStamp(_ context.Context, g block.Generation, s block.Stamp) error {
	m.note("stamp %d %d", g, s)
	return nil
}

func (m *memReplica) Sync(_ context.Context, g block.Generation) error {
	m.begin()
	defer m.end()
	m.calls = append(m.calls, fmt.Sprintf("sync %d", g))
	return m.err
}

func (m *memReplica) ExpireDirtyBits(_ context.Context, g block.Generation, upto block.Sequence) error {
	m.note("expire %d %d", g, upto)
	return nil
}

func (m *memReplica) ClearDirtyBits(_ context.Context, g block.Generation, upto block.Sequence, equal bool) error {
	m.note("clear %d %d %v", g, upto, equal)
	return nil
}

func (m *memReplica) DirtyExtents(context.Context, block.Generation) ([]block.DirtyExtent, error) {
	return []block.DirtyExtent{{Extent: 1, Regions: 1 << 63}, {Extent: 9, Regions: 5}}, nil
}

func (m *memReplica) Digest(_ context.Context, _ block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.check(off, length); err != nil {
		return err
	}
	for i := range sums {
		end := min(off+block.DigestBlock, off+length)
		sums[i] = seed ^ crc64.Checksum(m.data[off:end], crc64.MakeTable(crc64.ISO))
		length -= end - off
		off = end
	}
	return nil
}

func (m *memReplica) TryReserve(io *block.IO) bool { return !m.reserveWaits && m.Reserve(io) == nil }

func (m *memReplica) Reserve(*block.IO) error {
	if m.reserveWaits {
		<-m.gate
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.full {
		return fmt.Errorf("%w: the disk is full", block.ErrNoSpace)
	}
	m.credits++
	return nil
}

func (m *memReplica) Release(*block.IO) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.credits--
}

func (m *memReplica) Execute(t block.Transfer) (bool, error) {
	switch io := t.IO; {
	case t.Wait == block.WaitForNothing:
		return m.TryPost(io, t.Done), nil
	case t.Wait == block.WaitForMemory && io.Op == block.OpRead:
		return m.TryRead(io.Generation, io.Data, io.Offset)
	case t.Wait == block.WaitForMemory:
		return m.WriteCached(io)
	case io.Op == block.OpRead:
		return true, m.Read(io.Generation, io.Data, io.Offset)
	default:
		return true, m.Write(io)
	}
}

func (*memReplica) TrySync(block.Generation) bool { return false }

func (m *memReplica) WriteCached(io *block.IO) (bool, error) {
	if !m.cached && (m.slow || m.posts || m.gate != nil) {
		return false, nil
	}
	return true, m.Write(io)
}

func (m *memReplica) TryPost(io *block.IO, c block.Completion) bool {
	if !m.posts {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.begun = append(m.begun, func() {
		if io.Op == block.OpRead {
			c.Complete(m.Read(io.Generation, io.Data, io.Offset))
		} else {
			c.Complete(m.Write(io))
		}
		c.Settle()
		m.told.Add(1)
	})
	return true
}

func (m *memReplica) Submit(bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, f := range m.begun {
		go f()
	}
	m.begun = nil
}

func (m *memReplica) Write(io *block.IO) error {
	m.begin()
	defer m.end()
	return m.write(io)
}

func (m *memReplica) write(io *block.IO) error {
	m.credits--
	if m.err != nil {
		return m.err
	}
	if err := m.stale(io.Generation); err != nil {
		return err
	}
	if err := m.check(io.Offset, io.Length); err != nil {
		return err
	}
	if p := m.data[io.Offset : io.Offset+io.Length]; io.Op == block.OpWrite {
		copy(p, io.Data)
	} else {
		clear(p)
		m.calls = append(m.calls, fmt.Sprintf("%v %d %d nohole=%v seq=%d", io.Op, io.Offset, io.Length, io.NoHole, io.Sequence))
	}
	return nil
}

func (m *memReplica) TryRead(g block.Generation, p []byte, off int64) (bool, error) {
	if m.slow || m.gate != nil {
		return false, nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return true, m.read(g, p, off)
}

func (m *memReplica) Read(g block.Generation, p []byte, off int64) error {
	m.begin()
	defer m.end()
	return m.read(g, p, off)
}

func (m *memReplica) read(g block.Generation, p []byte, off int64) error {
	if err := m.check(off, int64(len(p))); err != nil {
		return err
	}
	copy(p, m.data[off:])
	return m.stale(g)
}

func (m *memReplica) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	m.begin()
	defer m.end()
	return append(dst, block.Status{Length: off, Zero: true}, block.Status{Length: length, Hole: true, Zero: true}, block.Status{Length: int64(limit)}), nil
}

// server returns a Server that exports the replica.
func server(tb testing.TB, m *memReplica) *Server {
	s := New(Config{
		Cluster: hello.Cluster, Log: slog.New(slog.DiscardHandler),
		Open: func(_ context.Context, h Hello) (replicaio.Local, error) {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.hello = h
			return m.open(), nil
		},
	})
	tb.Cleanup(func() {
		if err := s.Shutdown(context.Background()); err != nil {
			tb.Error(err)
		}
	})
	return s
}

// listen serves on loopback and returns the address.
func listen(tb testing.TB, s *Server) string {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatal(err)
	}
	served := make(chan error, 1)
	go func() { served <- s.Serve(context.Background(), ln) }()
	tb.Cleanup(func() {
		_ = s.Shutdown(context.Background())
		if err := <-served; err != nil {
			tb.Error(err)
		}
	})
	return ln.Addr().String()
}

// dial returns a Client of the replica over loopback.
func dial(tb testing.TB, m *memReplica) *Client {
	c, err := new(Dialer).Dial(tb.Context(), listen(tb, server(tb, m)), hello)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(c.Close)
	return c
}

// pipe returns a Client over an in-memory connection, for tests that use a fake clock.
func pipe(tb testing.TB, s *Server) *Client {
	a, b := net.Pipe()
	s.accept(b)
	c, err := new(Dialer).Connect(context.Background(), a, hello)
	if err != nil {
		tb.Fatal(err)
	}
	return c
}

// posted counts completions.
type posted struct {
	mu        sync.Mutex
	told      int
	unsettled int
	err       error
	wake      chan error // capacity 1: gets every outcome that finds room
}

func newPosted() *posted { return &posted{wake: make(chan error, 1)} }

func (p *posted) Complete(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.told++
	p.unsettled++
	p.err = err
}

func (p *posted) Settle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.unsettled = 0
	select {
	case p.wake <- p.err:
	default:
	}
}

// start starts a read or a mutation outside a round.
func (c *Client) start(io *block.IO, done block.Completion) {
	c.Start(iosched.Request{IO: io, Done: done}, nil)
}
