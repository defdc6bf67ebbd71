package primary

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Once the burst allowance is used up, the alarm starts every request.
func TestThrottledRequestsAllocateNothing(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector makes pools forget")
	}
	r := newRig(t, nil)
	c := r.open("")
	c.must(c.write(0, make([]byte, 16<<20)))
	r.meta.edit(func(m *core.Map) { m.Volume.Limits.IOPS = 500 })
	r.m.Changed(r.meta.m.Volume.ID)
	run := batches(t, r, block.OpWrite, false, 32)
	for deadline := time.Now().Add(time.Minute); r.m.Status()[0].ThrottledTime == 0; run() {
		if time.Now().After(deadline) {
			t.Fatal("no request was throttled")
		}
	}
	// Ticks and the refilling of pools allocate a little meanwhile.
	if n := testkit.SteadyAllocs(10, run); n >= 16 {
		t.Errorf("%.2f allocations per 32 requests", n)
	}
}

// sharedDisks are local disks that other volumes use too.
type sharedDisks struct{ *memDisks }

type sharedReplica struct{ *memReplica }

func (sharedReplica) Shared() bool { return true }

func (d sharedDisks) Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	m, err := d.memDisks.Replica(ctx, v, disk)
	if local, ok := m.(*memReplica); ok {
		m = sharedReplica{local}
	}
	return m, err
}

// A lone volume's window has grown. It returns to its floor when the disk turns out to be shared.
func TestTickTellsOfSharedDisk(t *testing.T) {
	for _, shared := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) { // no time passes, and so no tick
			r := newRig(t, nil)
			if shared {
				r.m.cfg.Replicas = sharedDisks{r.disks}
			}
			c := r.open("")
			c.must(c.write(0, make([]byte, 4<<20)))
			submit := func() {
				var batch []*block.Request
				for i := range int64(4) {
					batch = append(batch, &block.Request{Op: block.OpWrite, Offset: i << 20, Length: 1 << 20, Data: make([]byte, 1<<20), Stream: c.s})
				}
				c.d.Submit(batch)
			}
			finish := func() {
				for range 4 {
					c.must(c.wait().Err)
				}
			}
			for range 2 { // one round, after which a window always grows
				submit()
				finish()
			}
			r.m.opened(r.meta.m.Volume.ID).tick(clock.Boot())
			release := r.disk.hang("")
			submit()
			if n := r.m.Status()[0].Yielding; (n == 3) != shared {
				t.Errorf("shared disk: %v; %d of 4 requests yield", shared, n)
			}
			release()
			finish()
		})
	}
}

func TestReadsWithoutBuffersLeaveTheWindow(t *testing.T) {
	r := newRig(t, nil)
	r.m.cfg.Replicas = sharedDisks{r.disks}
	c := r.open("")
	c.must(c.write(0, make([]byte, 1<<20)))
	v := r.m.opened(r.meta.m.Volume.ID)
	v.tick(clock.Boot())
	_, err := c.read(0, 4096) // takes the lease
	c.must(err)
	stalled := make(chan struct{})
	defer close(stalled)
	c.s.buf = func(*block.Request) error {
		<-stalled
		return block.ErrShutdown
	}
	for range 100 {
		c.send(&block.Request{Op: block.OpRead, Length: 1 << 20})
		if n := r.m.Status()[0].Yielding; n > 0 {
			t.Fatalf("%d reads yield to one that has no buffer", n)
		}
	}
}

// limitedStream records what its Device says of the limits.
type limitedStream struct {
	*memStream
	limits  block.Limits
	overrun func()
}

func (s *limitedStream) Limit(l block.Limits, overrun func()) { s.limits, s.overrun = l, overrun }

// inDebt returns a volume whose next request must wait for weeks, and a device's connection to it.
func inDebt(t *testing.T) (*rig, *client, *limitedStream) {
	r := newRig(t, func(m *core.Map) { m.Volume.Limits.Throughput = 1 })
	s := &limitedStream{memStream: newStream()}
	d, err := r.m.Open(t.Context(), r.name("/1/1"), s)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(d.Disconnect)
	c := &client{t: t, s: s.memStream, d: d}
	c.must(c.write(0, make([]byte, 1<<20)))
	// The deadlines of all further requests lie an hour ahead, and the core's time stands still.
	r.m.opened(r.meta.m.Volume.ID).event(func(c *core.Core) { c.Now(clock.Boot() + time.Hour) })
	return r, c, s
}

func TestStreamLearnsLimitsAndMayOverrun(t *testing.T) {
	r, c, s := inDebt(t)
	if s.limits != (block.Limits{Throughput: 1}) {
		t.Fatalf("the stream knows of %+v", s.limits)
	}
	c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(1)})
	s.overrun()
	c.must(c.wait().Err)
	if n := r.m.Status()[0].Overruns; n != 1 {
		t.Errorf("%d overruns", n)
	}
}
