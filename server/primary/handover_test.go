package primary

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// H40: in a handover under load, started requests are answered and synced, and the rest are
// returned. The volume cannot be reopened here until the cluster has recorded the handover.
func TestH40HandOver(t *testing.T) {
	r := newRig(t, nil)
	volume := r.meta.m.Volume.ID
	c, idle := r.open("/1/1"), r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	gate := make(chan struct{})
	r.disk.set(func() { r.disk.gate = gate })
	for range 100 { // the first runs, the others wait for it
		c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
	}
	resigned, refused := make(chan struct{}), make(chan error, 1)
	done := make(chan error, 1)
	go func() {
		done <- r.m.HandOver(t.Context(), volume, func(context.Context, bool) error {
			_, err := r.tryOpen("/1/1")
			refused <- err
			close(resigned)
			return nil
		})
	}()
	testkit.Eventually(t, time.Minute, "the handover has begun", func() bool { return !r.m.Serves(volume) })
	select {
	case <-resigned:
		t.Fatal("given up while a write was in flight")
	case r := <-c.s.done:
		t.Fatalf("answered while a write was in flight: %v", r.Err)
	case <-time.After(20 * time.Millisecond):
	}
	r.disk.set(func() { r.disk.gate = nil })
	close(gate)
	if err := c.wait().Err; err != nil {
		t.Errorf("the write that ran: %v", err)
	}
	for range 99 {
		if req := c.wait(); !errors.Is(req.Err, block.ErrMoved) {
			t.Fatalf("a write that waited: %v", req.Err)
		}
	}
	testkit.Check(t, <-done)
	if err := <-refused; !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("opened while it was given up: %v", err)
	}
	if r.disk.unflushed || r.disk.behind != nil {
		t.Error("marks are left")
	}
	for _, stream := range []*client{c, idle} {
		if err := stream.do(&block.Request{Op: block.OpFlush}); !errors.Is(err, block.ErrMoved) {
			t.Errorf("a later request: %v", err)
		}
		select {
		case err := <-stream.s.closed:
			t.Errorf("a session was closed: %v", err)
		default:
		}
		if stream.s.moved.Load() != 1 {
			t.Error("a session did not hear that its volume moved")
		}
		stream.d.Disconnect()
	}
	// The next server that is asked takes the volume; in this test, the same one.
	next := r.open("/1/1")
	got, err := next.read(0, 4096)
	next.must(err)
	if !bytes.Equal(got, block4k(2)) || r.meta.m.Generation != 2 || r.meta.m.Volume.CacheEpoch != 1 {
		t.Errorf("reads %d in generation %d, cache epoch %d", got[0], r.meta.m.Generation, r.meta.m.Volume.CacheEpoch)
	}
}

// H40: a hung disk prevents an orderly handover. The outcome of in-flight requests is unknown, so
// their client is disconnected.
func TestH40HandOverThatHangs(t *testing.T) {
	r := newRig(t, nil)
	c, idle := r.open("/1/1"), r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	gate := make(chan struct{})
	r.disk.set(func() { r.disk.gate = gate })
	c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	err := r.m.HandOver(ctx, r.meta.m.Volume.ID, func(context.Context, bool) error {
		t.Error("the cell was told that it was given up")
		return nil
	})
	if !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("%v", err)
	}
	<-c.s.closed
	select {
	case err := <-idle.s.closed:
		t.Errorf("a connection with nothing in flight was closed: %v", err)
	default:
	}
	r.disk.set(func() { r.disk.gate = nil })
	close(gate)
	c.wait()
}

// H40: a disk's final sync hangs. The volume is released after the timeout, so that another server
// can continue without that disk.
func TestH40LastSyncHangs(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	gate := make(chan struct{})
	r.disk.set(func() { r.disk.gate = gate })
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	done := make(chan error, 1)
	go func() {
		done <- r.m.HandOver(ctx, r.meta.m.Volume.ID, func(context.Context, bool) error { return nil })
	}()
	select {
	case err := <-done:
		if !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("%v", err)
		}
	case <-time.After(10 * time.Second):
		t.Error("it waits for the disk")
	}
	r.disk.set(func() { r.disk.gate = nil })
	close(gate)
}

// For a closed or unknown volume, a handover only resigns the grant.
func TestHandOverOfAClosedVolume(t *testing.T) {
	r := newRig(t, nil)
	told := 0
	for range 2 {
		testkit.Check(t, r.m.HandOver(t.Context(), r.meta.m.Volume.ID, func(context.Context, bool) error { told++; return nil }))
	}
	if told != 2 || r.meta.grants != 0 {
		t.Errorf("told %d times, %d grants", told, r.meta.grants)
	}
	c := r.open("")
	c.must(c.write(0, block4k(1)))
}

// An operator moves a volume while its server stops. The two handovers are serialized.
func TestHandOversAtOnce(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("")
	c.must(c.write(0, block4k(1)))
	var under atomic.Int32
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() {
			err := r.m.HandOver(t.Context(), r.meta.m.Volume.ID, func(context.Context, bool) error {
				if under.Add(1) > 1 {
					t.Error("two hand-overs at once")
				}
				<-time.After(5 * time.Millisecond)
				under.Add(-1)
				return nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	select {
	case err := <-c.s.closed:
		t.Errorf("a plain client lost its connection: %v", err)
	default:
	}
	c.d.Disconnect()
}

// H21: a plain client's volume is handed over while its only replica, with unflushed writes, is
// unreachable. The client is disconnected, because it could not be told of a later loss.
func TestH21HandOverWithoutACopy(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("")
	c.must(c.write(0, block4k(1)))
	r.disk.set(func() { r.disk.available, r.disk.syncErr = false, block.ErrIO })
	r.m.DiskChanged(r.disk.disk)
	testkit.Eventually(t, 10*time.Second, "the loss of the copy", func() bool { return r.m.Status()[0].Replicas[0].State == core.StateUnreachable })
	c.must(r.m.HandOver(t.Context(), r.meta.m.Volume.ID, func(context.Context, bool) error { return nil }))
	select {
	case <-c.s.closed:
	default:
		t.Error("it follows")
	}
}
