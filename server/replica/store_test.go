package replica

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const extent = block.MinExtentSize

// node is a storage node with memory disks, whose server can be started again.
type node struct {
	t       *testing.T
	mem     *vfstest.Mem
	rules   vfstest.Rules
	cfg     Config
	fates   *registry
	changed chan block.DiskID
	space   chan struct{}
}

type registry struct {
	mu    sync.Mutex
	fate  map[block.VolumeID]Fate
	err   error
	asked int

	granted    block.Generation // to every volume
	hasReplica bool             // every disk is
}

func (*registry) RevertedIn(context.Context, block.VolumeID) (block.Generation, error) { return 0, nil }

func (r *registry) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.granted, r.hasReplica, r.err
}

func (r *registry) Fate(_ context.Context, _ block.ClusterID, id block.VolumeID) (Fate, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.asked++
	return r.fate[id], r.err
}

func (r *registry) set(id block.VolumeID, f Fate) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.fate[id] = f
}

func newNode(t *testing.T, paths ...string) *node {
	n := &node{
		t: t, mem: vfstest.NewMem(), fates: &registry{fate: map[block.VolumeID]Fate{}},
		changed: make(chan block.DiskID, 100), space: make(chan struct{}, 100),
	}
	for _, p := range append([]string{"/state"}, paths...) {
		n.must(n.mem.MkdirAll(p))
	}
	n.cfg = Config{
		FS: vfstest.Inject(n.mem, n.rules.Hook), Paths: paths, StateDir: "/state",
		Cluster:  block.ClusterID{UUID: block.NewUUID()},
		Geometry: block.Geometry{ExtentSize: extent},
		Boot:     block.NewUUID(), Process: block.NewUUID(), Registry: n.fates, Log: slog.New(slog.DiscardHandler),
		Changed: func(id block.DiskID) { n.changed <- id },
		Space:   func() { n.space <- struct{}{} },
		Clock:   bubble{},
	}
	return n
}

func (n *node) must(err error) {
	n.t.Helper()
	testkit.Check(n.t, err)
}

func (n *node) open() *Store {
	n.t.Helper()
	s, err := Open(n.cfg)
	n.must(err)
	return s
}

// refused opens the store and expects it to fail, saying each of words.
func (n *node) refused(sentinel error, words ...string) {
	n.t.Helper()
	s, err := Open(n.cfg)
	if err == nil {
		_ = s.Close()
		n.t.Fatal("opened")
	}
	if !errors.Is(err, sentinel) {
		n.t.Errorf("%v, want %v", err, sentinel)
	}
	for _, w := range words {
		if !bytes.Contains([]byte(err.Error()), []byte(w)) {
			n.t.Errorf("%q does not say %q", err, w)
		}
	}
}

func (n *node) run(s *Store) (stop func()) {
	ctx, cancel := context.WithCancel(n.t.Context())
	done := make(chan error)
	go func() { done <- s.Run(ctx) }()
	return func() {
		cancel()
		n.must(<-done)
		n.must(s.Close())
	}
}

func volume() image.Description {
	return image.Description{ID: block.VolumeID{UUID: block.NewUUID()}, Name: "v", Size: 64 * extent}
}

// replica returns a replica on one of the disks.
func (n *node) replica(s *Store, v image.Description, disk int) *Replica {
	n.t.Helper()
	rep, err := s.Replica(v, s.Reports()[disk].ID)
	n.must(err)
	return rep
}

// sealed returns a replica that is sealed at g and holds extent group 0.
func (n *node) sealed(s *Store, v image.Description, g block.Generation) *Replica {
	n.t.Helper()
	rep := n.replica(s, v, 0)
	_, err := rep.Seal(n.t.Context(), block.Seal{Generation: g, Size: v.Size})
	n.must(err)
	n.must(rep.Allocate(n.t.Context(), g, []block.GroupIndex{0}))
	return rep
}

func write(rep *Replica, g block.Generation, seq block.Sequence, b byte) error {
	io := &block.IO{Generation: g, Sequence: seq, Op: block.OpWrite, Length: 4096, Data: bytes.Repeat([]byte{b}, 4096)}
	if err := rep.Reserve(io); err != nil {
		return err
	}
	return rep.Write(io)
}

func read(t *testing.T, rep *Replica, g block.Generation) byte {
	t.Helper()
	p := make([]byte, 4096)
	testkit.Check(t, rep.Read(g, p, 0))
	return p[0]
}

func TestDisksAreKnownAgain(t *testing.T) {
	n := newNode(t, "/a", "/b")
	s := n.open()
	before := s.Reports()
	n.must(s.Close())
	s = n.open()
	for i, r := range s.Reports() {
		if r.ID != before[i].ID || !r.Online || r.Problem != "" || r.Incarnation != before[i].Incarnation {
			t.Errorf("%+v, want %+v", r, before[i])
		}
	}
	n.must(s.Close())
}

func TestStartIsRefused(t *testing.T) {
	t.Run("disk of another cluster", func(t *testing.T) {
		n := newNode(t, "/a")
		n.must(n.open().Close())
		n.cfg.Cluster = block.ClusterID{UUID: block.NewUUID()}
		n.refused(block.ErrPrecondition, "/a", n.cfg.Cluster.String())
	})
	t.Run("disk named twice", func(t *testing.T) {
		n := newNode(t, "/a")
		n.must(n.open().Close())
		n.cfg.Paths = []string{"/a", "/a"}
		n.refused(block.ErrInUse, "/a")
	})
	t.Run("held by another server (H39)", func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		n.refused(block.ErrInUse, "/a")
		n.must(s.Close())
	})
}

// H69: a blank directory where a disk was is a missing mount. The server starts
// with an alarm, makes nothing there, and picks the disk up when it is back.
func TestH69MountMissingAtStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a", "/b")
		n.must(n.open().Close())
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if op.Name == "/a" { // what a blank mount point looks like
				return n.rules.Hook(op)
			}
			return nil
		})
		n.must(n.rules.Add("opendir * #1 eio"))
		s := n.open()
		if r := s.Reports()[0]; r.Online || r.Problem == "" {
			t.Fatalf("%+v", r)
		}
		stop := n.run(s)
		<-n.changed
		if r := s.Reports()[0]; !r.Online {
			t.Fatalf("%+v", r)
		}
		stop()
	})
}

func TestH69BlankWhereADiskWas(t *testing.T) {
	n := newNode(t, "/a")
	n.must(n.open().Close())
	n.must(n.mem.MkdirAll("/blank"))
	blank := redirect{n.mem, "/a", "/blank"}
	n.cfg.FS = blank
	s := n.open()
	r := s.Reports()[0]
	if r.Online || !bytes.Contains([]byte(r.Problem), []byte("mount")) {
		t.Errorf("%+v", r)
	}
	d, err := n.mem.OpenDir("/blank")
	n.must(err)
	if e, _ := d.ReadDir(); len(e) != 0 {
		t.Errorf("something was made in the blank directory: %v", e)
	}
	n.must(d.Close())
	n.must(s.Close())
}

// H69: a disk that could be opened only while the server ran is known as well.
func TestH69BlankWhereADiskCameLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if op.Name == "/a" {
				return n.rules.Hook(op)
			}
			return nil
		})
		n.must(n.rules.Add("opendir * #1 eio"))
		s := n.open()
		if s.Reports()[0].Online {
			t.Fatal("opened at once")
		}
		stop := n.run(s)
		<-n.changed
		stop()
		n.must(n.mem.MkdirAll("/blank"))
		n.cfg.FS = redirect{n.mem, "/a", "/blank"}
		s = n.open()
		if r := s.Reports()[0]; r.Online {
			t.Errorf("a missing mount was taken for a new disk: %+v", r)
		}
		n.must(s.Close())
	})
}

// redirect shows another directory at a path, as a missing mount does.
type redirect struct {
	vfs.FS
	from, to string
}

func (r redirect) OpenDir(path string) (vfs.Dir, error) {
	if path == r.from {
		path = r.to
	}
	return r.FS.OpenDir(path)
}

// H19: one failed sync ends the open instance for all ten volumes; the second
// result never counts; the disk comes back as another incarnation.
func TestH19FsyncFailsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		stop := n.run(s)
		before := s.Reports()[0].Incarnation
		var replicas []*Replica
		for range 10 {
			rep := n.sealed(s, volume(), 1)
			n.must(write(rep, 1, 1, 'x'))
			replicas = append(replicas, rep)
		}
		n.must(n.rules.Add("datasync head.img #1 eio"))
		if err := replicas[3].Sync(t.Context(), 1); !errors.Is(err, block.ErrIO) {
			t.Fatalf("sync: %v", err)
		}
		for i, rep := range replicas {
			if err := rep.Sync(t.Context(), 1); !errors.Is(err, block.ErrIO) {
				t.Errorf("copy %d of the ended instance: sync: %v", i, err)
			}
			if err := write(rep, 1, 2, 'y'); err == nil {
				t.Errorf("copy %d of the ended instance takes writes", i)
			}
			// Not ErrIO: that would be a bad range, and the client's error.
			err := rep.Read(1, make([]byte, 512), 0)
			if try := fromCache(rep, 1, block.OpRead); !isUnavailable(err) || !isUnavailable(try) {
				t.Errorf("copy %d of the ended instance: read: %v, in line: %v", i, err, try)
			}
		}
		<-n.changed // failed
		<-n.changed // opened again
		after := s.Reports()[0]
		if !after.Online || after.Incarnation.Since(before) != block.Rebooted {
			t.Errorf("%+v after %+v", after.Incarnation, before)
		}
		rep, err := s.Replica(replicas[3].desc, after.ID)
		n.must(err)
		sealed, err := rep.Seal(t.Context(), block.Seal{Generation: 1, Size: replicas[3].desc.Size, Allocated: []block.GroupIndex{0}})
		n.must(err)
		if !sealed.Unflushed || sealed.Incarnation != after.Incarnation || len(sealed.Lost) != 0 {
			t.Errorf("%+v", sealed)
		}
		n.must(rep.Sync(t.Context(), 1))
		stop()
	})
}

// A disk that opens well and fails in service does not take its volumes through ten takeovers a
// second.
func TestFlappingDiskIsOpenedEverMoreRarely(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		stop := n.run(s)
		v := volume()
		n.must(n.rules.Add("datasync head.img * eio"))
		began, fails := time.Now(), 0
		for ; time.Since(began) < 30*time.Second; fails++ {
			rep, err := s.Replica(v, s.Reports()[0].ID)
			n.must(err)
			if _, err := rep.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size}); err != nil {
				t.Fatal(err)
			}
			_ = rep.Sync(t.Context(), 1)
			<-n.changed // failed
			<-n.changed // opened again
		}
		if fails > 15 {
			t.Errorf("opened again %d times in 30 s", fails)
		}
		n.rules.Clear()
		stop()
	})
}

// H24: an open instance ends even if the state directory is failing too.
func TestH24ProofThatCannotBeRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		stop := n.run(s)
		before := s.Reports()[0].Incarnation
		rep := n.sealed(s, volume(), 1)
		n.must(n.rules.Add("datasync head.img #1 eio"))
		n.must(n.rules.Add("unlink disk-*.json #1 eio"))
		if err := rep.Sync(t.Context(), 1); !errors.Is(err, block.ErrIO) {
			t.Fatalf("sync: %v", err)
		}
		<-n.changed // failed
		<-n.changed // opened again
		if after := s.Reports()[0].Incarnation; after.Since(before) != block.Rebooted {
			t.Errorf("%+v after %+v", after, before)
		}
		stop()
	})
}

// volume.json is for readers without the metadata service. A seal repairs and updates it.
func TestSealDescribesTheVolume(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	v.Policy = map[string]string{"cache-epoch": "1"}
	n.sealed(s, v, 1)
	n.must(s.Close())
	dir, err := n.mem.OpenDir("/a/volumes/" + v.ID.String())
	n.must(err)
	n.must(dir.Unlink("volume.json"))
	for _, epoch := range []string{"1", "2"} {
		s = n.open()
		v.Policy = map[string]string{"cache-epoch": epoch}
		rep, err := s.Replica(v, s.Reports()[0].ID)
		n.must(err)
		_, err = rep.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size, Allocated: []block.GroupIndex{0}})
		n.must(err)
		n.must(s.Close())
		p, err := vfs.ReadFile(dir, "volume.json", 1<<16)
		if err != nil || !bytes.Contains(p, []byte(`"cache-epoch": "`+epoch+`"`)) {
			t.Errorf("epoch %s: %v\n%s", epoch, err, p)
		}
	}
	n.must(dir.Close())
}

func isUnavailable(err error) bool {
	return errors.Is(err, block.ErrUnavailable) && !errors.Is(err, block.ErrIO)
}

func TestSealFences(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	rep := n.sealed(s, v, 4)
	n.must(write(rep, 4, 1, 'x'))
	for _, g := range []block.Generation{0, 3, 5} {
		if err := write(rep, g, 2, 'y'); !errors.Is(err, block.ErrStale) {
			t.Errorf("write of generation %d into 4: %v", g, err)
		}
	}
	other, err := s.Replica(v, rep.Disk())
	n.must(err)
	if _, err := other.Seal(t.Context(), block.Seal{Generation: 3, Size: v.Size}); !errors.Is(err, block.ErrStale) {
		t.Errorf("seal 3 after 4: %v", err)
	}
	if err := write(rep, 4, 3, 'x'); err != nil { // a primary that was succeeded does not shut its successor out
		t.Errorf("after a refused seal: %v", err)
	}
	_, err = other.Seal(t.Context(), block.Seal{Generation: 6, Size: v.Size, Allocated: []block.GroupIndex{0}})
	n.must(err)
	if err := write(rep, 4, 4, 'z'); !errors.Is(err, block.ErrStale) {
		t.Errorf("write of generation 4 into 6: %v", err)
	}
	if got := read(t, other, 6); got != 'x' {
		t.Errorf("read %q", got)
	}
	n.must(s.Close())
	s = n.open()
	again, err := s.Replica(v, rep.Disk())
	n.must(err)
	if _, err := again.Seal(t.Context(), block.Seal{Generation: 5, Size: v.Size}); !errors.Is(err, block.ErrStale) {
		t.Errorf("seal 5 after 6 and a restart: %v", err)
	}
	n.must(s.Close())
}

// H29, one replica: a write of generation 1 is blocked in the file system. The seal at 2 waits for
// it, and times out with the fence closed.
func TestH29SealDrains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		hold, started := make(chan struct{}), make(chan struct{})
		armed := false
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if armed && op.Kind == "write" && op.Name == "head.img" {
				armed = false
				close(started)
				<-hold
			}
			return nil
		})
		s := n.open()
		v := volume()
		rep := n.sealed(s, v, 1)
		n.must(write(rep, 1, 1, 'a'))
		armed = true
		done := make(chan error, 1)
		go func() { done <- write(rep, 1, 2, 'b') }()
		<-started
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := rep.Seal(short, block.Seal{Generation: 2, Size: v.Size}); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("a seal that cannot drain: %v", err)
		}
		if err := write(rep, 1, 3, 'c'); !errors.Is(err, block.ErrStale) {
			t.Errorf("write at the closed fence: %v", err)
		}
		sealed := make(chan error, 1)
		go func() {
			_, err := rep.Seal(t.Context(), block.Seal{Generation: 2, Size: v.Size, Allocated: []block.GroupIndex{0}})
			sealed <- err
		}()
		synctest.Wait()
		select {
		case err := <-sealed:
			t.Fatalf("sealed over a write in flight: %v", err)
		default:
		}
		close(hold)
		n.must(<-done)
		n.must(<-sealed)
		if got := read(t, rep, 2); got != 'b' {
			t.Errorf("read %q", got)
		}
		n.must(s.Close())
	})
}

// While a seal hangs on its disk, other seals of the replica time out, so their connections can
// end. The garbage collector continues with other volumes.
func TestHungSealHoldsUpNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a", "/b")
		hold, started := make(chan struct{}), make(chan struct{})
		armed := false
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if armed && op.Kind == "datasync" {
				armed = false
				close(started)
				<-hold
			}
			return nil
		})
		s := n.open()
		hung, other := volume(), volume()
		n.sealed(s, hung, 1)
		_, err := n.replica(s, other, 1).Seal(t.Context(), block.Seal{Generation: 1, Size: other.Size})
		n.must(err)
		first, second := n.replica(s, hung, 0), n.replica(s, hung, 0)
		by := block.Seal{Generation: 2, Size: hung.Size, Allocated: []block.GroupIndex{0}}
		sealed := make(chan error, 1)
		armed = true
		go func() {
			_, err := first.Seal(t.Context(), by)
			sealed <- err
		}()
		<-started
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := second.Seal(short, by); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("another seal: %v", err)
		}
		n.fates.set(hung.ID, Tombstone)
		n.fates.set(other.ID, Tombstone)
		for _, sl := range s.slots {
			s.collectAll(t.Context(), sl)
		}
		if left := s.online()[1].Images(); len(left) != 0 {
			t.Errorf("a deleted volume on another disk is still there: %v", left)
		}
		close(hold)
		n.must(<-sealed)
		n.must(s.Close())
	})
}

func TestCollection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		live, dead, stranger := volume(), volume(), volume()
		for i, v := range []image.Description{live, dead, stranger} {
			n.must(write(n.sealed(s, v, 1), 1, 1, byte('0'+i)))
		}
		n.fates.set(live.ID, Live)
		n.fates.set(dead.ID, Live)
		stop := n.run(s)
		synctest.Wait()
		n.fates.mu.Lock()
		n.fates.err = block.ErrUnavailable
		n.fates.mu.Unlock()
		s.Collect()
		synctest.Wait()
		if got := len(s.online()[0].Images()); got != 3 {
			t.Fatalf("%d images while metadata does not answer", got)
		}
		n.fates.mu.Lock()
		n.fates.err = nil
		n.fates.mu.Unlock()
		n.fates.set(dead.ID, Tombstone)
		s.Collect()
		synctest.Wait()
		d := s.online()[0]
		if got := fmt.Sprint(d.Images()); bytes.Contains([]byte(got), []byte(dead.ID.String())) || len(d.Images()) != 2 {
			t.Errorf("images: %v", got)
		}
		if q := d.Quarantined(); len(q) != 0 {
			t.Errorf("quarantined: %v", q)
		}
		if u := s.Reports()[0].Unknown; len(u) != 1 || u[0] != stranger.ID {
			t.Errorf("unknown: %v", u)
		}
		stop()
	})
}

// The files set aside from a damaged replica are collected once all replicas are equal, although
// the volume still exists.
func TestCollectionOfAReplacedCopy(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	n.fates.set(v.ID, Live)
	n.must(write(n.sealed(s, v, 1), 1, 1, 'x'))
	n.must(s.Close())
	dir, err := n.mem.OpenDir("/a/volumes/" + v.ID.String())
	n.must(err)
	n.must(dir.Unlink("head.idx"))
	s = n.open()
	rep := n.replica(s, v, 0)
	_, err = rep.Seal(t.Context(), block.Seal{Generation: 2, Size: v.Size, Allocated: []block.GroupIndex{0}, Renew: true})
	n.must(err)
	for _, equal := range []bool{false, true} {
		n.must(rep.ClearDirtyBits(t.Context(), 2, 0, equal))
		s.collectAll(t.Context(), s.slots[0])
		if left := s.online()[0].Quarantined(); (len(left) == 0) != equal {
			t.Errorf("all copies are equal: %v; put aside: %v", equal, left)
		}
	}
	n.must(s.Close())
}

// A tombstone seen once is asked for again before the files are touched (H71).
func TestH71ProofIsAskedAgain(t *testing.T) {
	n := newNode(t, "/a")
	v := volume()
	flips := &flip{answers: []Fate{Tombstone, Live}}
	n.cfg.Registry = flips
	s := n.open()
	n.must(write(n.sealed(s, v, 1), 1, 1, 'x'))
	s.collectAll(t.Context(), s.slots[0])
	d := s.online()[0]
	if len(d.Images()) != 1 {
		t.Errorf("files were moved on a withdrawn proof: %v, %v", d.Images(), d.Quarantined())
	}
	n.must(s.Close())
}

type flip struct {
	Registry
	answers []Fate
}

func (f *flip) Fate(context.Context, block.ClusterID, block.VolumeID) (Fate, error) {
	a := f.answers[0]
	f.answers = f.answers[1:]
	return a, nil
}

func (f *flip) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	return 0, false, nil
}

// H68: a writer that was refused is notified when space is available again.
func TestH68SpaceComesBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		n.mem.SetCapacity(16 << 20)
		s := n.open()
		stop := n.run(s)
		rep := n.sealed(s, volume(), 1)
		n.mem.SetCapacity(1)
		io := &block.IO{Generation: 1, Sequence: 1, Op: block.OpWrite, Offset: extent, Length: extent, Data: make([]byte, extent)}
		for ; rep.Reserve(io) == nil; io.Sequence++ {
			rep.Release(io)
			time.Sleep(time.Second) // of the bubble's clock: credits are an estimate that is renewed
		}
		time.Sleep(2 * time.Second)
		select {
		case <-n.space:
			t.Fatal("told of space that is not there")
		default:
		}
		n.mem.SetCapacity(16 << 20)
		<-n.space
		n.must(rep.Reserve(io))
		rep.Release(io)
		stop()
	})
}

// H68: free space on one disk does not notify a writer that was refused on another.
func TestH68RoomOnAnotherDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a", "/b")
		full := vfstest.NewMem()
		n.must(full.MkdirAll("/a"))
		n.cfg.FS = &hanging{FS: n.mem, a: full}
		s := n.open()
		stop := n.run(s)
		rep := n.sealed(s, volume(), 1)
		full.SetCapacity(1)
		time.Sleep(2 * checkEvery) // until its free space is known again
		if err := write(rep, 1, 1, 'x'); !errors.Is(err, block.ErrNoSpace) {
			t.Fatalf("written to a full disk: %v", err)
		}
		time.Sleep(time.Minute)
		if told := len(n.space); told > 0 {
			t.Errorf("told %d times", told)
		}
		stop()
	})
}

// B134: garbage collection runs while volumes are being created, against a metadata service that
// does not know them yet, is empty, or belongs to another cluster. It deletes nothing, and the
// allocations survive.
func TestB134CleanerMeetsTheUnborn(t *testing.T) {
	for name, answer := range map[string]struct {
		fate Fate
		err  error
	}{
		"live, run not committed":  {fate: Live},
		"not heard of":             {fate: Unknown},
		"another cluster's answer": {err: block.ErrPrecondition},
		"no leader":                {err: block.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t, "/a")
			s := n.open()
			var replicas []*Replica
			for range 20 {
				rep := n.sealed(s, volume(), 1) // its allocation is durable here but not committed
				n.fates.set(rep.desc.ID, answer.fate)
				replicas = append(replicas, rep)
			}
			n.fates.err = answer.err
			s.collectAll(t.Context(), s.slots[0])
			for _, rep := range replicas {
				n.must(write(rep, 1, 1, 'x'))
				if got := read(t, rep, 1); got != 'x' {
					t.Errorf("read %q", got)
				}
			}
			n.must(s.Close())
		})
	}
}

// H70: a map that predates committed allocations cannot open the replica or raise its generation,
// whatever generation the map reaches.
func TestH70MapFromAnOlderBackup(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	rep := n.sealed(s, v, 1)
	n.must(write(rep, 1, 1, 'x'))
	n.must(rep.Allocate(t.Context(), 1, []block.GroupIndex{1})) // never written: an orphan is no reason
	for g := block.Generation(1); g < 5; g++ {
		if _, err := rep.Seal(t.Context(), block.Seal{Generation: g, Size: v.Size}); !errors.Is(err, block.ErrPrecondition) {
			t.Fatalf("generation %d: %v", g, err)
		}
	}
	_, err := rep.Seal(t.Context(), block.Seal{Generation: 2, Size: v.Size, Allocated: []block.GroupIndex{0}})
	n.must(err)
	if got := read(t, rep, 2); got != 'x' {
		t.Errorf("read %q", got)
	}
	if err := s.CheckUnwritten(v.ID, nil); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("as a volume without runs: %v", err)
	}
	n.must(s.CheckUnwritten(v.ID, []block.DiskID{rep.Disk()})) // its seal compares
	w := volume()
	w.ID = block.VolumeID{UUID: block.UUID{9}}
	n.must(s.CheckUnwritten(w.ID, nil)) // unknown here
	n.must(n.sealed(s, w, 1).Allocate(t.Context(), 1, []block.GroupIndex{0}))
	n.must(s.CheckUnwritten(w.ID, nil)) // allocated but never written
	n.must(s.Close())
	s = n.open() // and with records that are not in memory
	rep, err = s.Replica(v, rep.Disk())
	n.must(err)
	if _, err := rep.Seal(t.Context(), block.Seal{Generation: 9, Size: v.Size, Allocated: []block.GroupIndex{1}}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("after a restart: %v", err)
	}
	n.must(s.Close())
}
