package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// hanging is a file system whose directory /a can be made to hang in every sync.
type hanging struct {
	vfs.FS
	a    vfs.FS
	on   atomic.Bool
	gate chan struct{}
}

func (h *hanging) OpenDir(path string) (vfs.Dir, error) {
	if path == "/a" {
		return h.a.OpenDir(path)
	}
	return h.FS.OpenDir(path)
}

func (h *hanging) hang() { h.on.Store(true) }

func (h *hanging) goOn() {
	h.on.Store(false)
	close(h.gate)
}

// newHangingNode is a node with the disks /a and /b, of which the first can hang.
func newHangingNode(t *testing.T) (*node, *hanging) {
	n := newNode(t, "/a", "/b")
	h := &hanging{FS: n.mem, gate: make(chan struct{})}
	h.a = vfstest.Inject(n.mem, func(op vfstest.Op) error {
		if h.on.Load() && (op.Kind == "datasync" || op.Kind == "sync" || op.Kind == "syncdir") {
			<-h.gate
		}
		return nil
	})
	n.cfg.FS = h
	return n, h
}

func TestStartWithAHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, a := newHangingNode(t)
		n.must(n.open().Close())
		a.hang()
		begin := time.Now()
		s := n.open()
		if took := time.Since(begin); took > openLimit {
			t.Errorf("the start took %v", took)
		}
		if r := s.Reports(); r[0].Online || !r[0].Opening || r[0].Problem == "" || !r[1].Online || r[1].Opening {
			t.Errorf("%+v", r)
		}
		stop := n.run(s)
		time.Sleep(time.Minute)
		a.goOn()
		if id := <-n.changed; id != s.Reports()[0].ID || !s.Reports()[0].Online {
			t.Errorf("disk %v changed; %+v", id, s.Reports()[0])
		}
		stop()
	})
}

// A primary treats a hung disk of its own server like one that another server refuses.
func TestHungDiskIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, a := newHangingNode(t)
		s := n.open()
		defer n.run(s)()
		a.hang()
		defer a.goOn()
		_, err := s.Replica(volume(), <-n.changed)
		var refused interface{ Refused() }
		if !errors.Is(err, block.ErrUnavailable) || !errors.As(err, &refused) {
			t.Errorf("not a refusal: %v", err)
		}
	})
}

// Volumes are closed after Run has returned, those on other disks as well.
func TestStopWithAHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, a := newHangingNode(t)
		n.must(n.open().Close())
		a.hang()
		s := n.open()
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- s.Run(ctx) }()
		synctest.Wait()
		cancel()
		select {
		case err := <-done:
			n.must(err)
		case <-time.After(time.Minute):
			t.Error("Run does not return")
			defer func() { <-done }()
		}
		a.goOn()
		synctest.Wait()
		n.must(s.Close())
	})
}

func TestCollectionWithAHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, a := newHangingNode(t)
		s := n.open()
		v := volume()
		for _, r := range s.Reports() {
			rep, err := s.Replica(v, r.ID)
			n.must(err)
			_, err = rep.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size})
			n.must(err)
		}
		a.hang()
		n.fates.set(v.ID, Tombstone)
		stop := n.run(s)
		synctest.Wait()
		if left := s.online()[1].Images(); len(left) != 0 {
			t.Errorf("still on the disk that is well: %v", left)
		}
		a.goOn()
		synctest.Wait()
		if left := s.online()[0].Images(); len(left) != 0 {
			t.Errorf("still on the disk that went on: %v", left)
		}
		stop()
	})
}
