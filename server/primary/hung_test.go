package primary

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// hang blocks one kind of disk call, or with "" every kind that may block, until the returned
// function is called.
func (m *memReplica) hang(call string) (release func()) {
	gate := make(chan struct{})
	m.set(func() { m.gate, m.gated = gate, call })
	return func() {
		m.set(func() { m.gate, m.gated = nil, "" })
		close(gate)
	}
}

// written allocates an extent group before the volume opens. Its replicas may differ in the first
// extents.
func (r *rig) written(group block.GroupIndex, extents int64, replicas ...*memReplica) {
	g := r.disk.geometry
	r.meta.edit(func(m *core.Map) {
		placed := core.ExtentGroup{Index: group}
		for _, cp := range replicas {
			cp.allocated[group] = true
			cp.mark(int64(group)*g.GroupSize(), extents*g.ExtentSize)
			placed.Disks = append(placed.Disks, cp.disk)
			m.Replicas = append(m.Replicas, core.ReplicaRecord{Disk: cp.disk, In: true, Incarnation: cp.incarnation})
		}
		m.ExtentGroups = append(m.ExtentGroups, placed)
	})
}

// left lists the replicas that the metadata service has marked out.
func (r *rig) left() (disks []block.DiskID) {
	r.meta.mu.Lock()
	defer r.meta.mu.Unlock()
	for _, e := range r.meta.events {
		if e.Type == core.EventMemberLeft {
			disks = append(disks, e.Disk)
		}
	}
	return disks
}

// A disk hangs while reconciliation runs at its concurrency limit. Extent groups on other disks are
// still reconciled and can be read.
func TestHungComparisonHoldsUpItsRunsOnly(t *testing.T) {
	r := newRig(t, nil)
	group := r.disk.geometry.GroupSize()
	r.written(0, core.ReconcileAhead, append(r.addFar(2, group), r.disk)...)
	r.written(1, 1, r.addFar(3, 2*group)...)
	defer r.disk.hang("Digest")()
	c := r.open("/1/1")
	testkit.Eventually(t, 10*time.Second, "the wait for the hung disk", func() (all bool) {
		r.disk.set(func() { all = r.disk.waiting == 2*core.ReconcileAhead })
		return all
	})
	_, err := c.read(group, 4096)
	c.must(err)
}

// While two remote replicas are reconciled, the disk of one hangs although its server responds.
// That replica is marked out, whichever call hung, and the other serves the volume.
func TestWhoHangsInAComparisonLeaves(t *testing.T) {
	for _, c := range []struct {
		disk int // the second disk is the repair target
		call string
	}{{0, "Digest"}, {0, "Read"}, {1, "Digest"}} {
		t.Run(fmt.Sprintf("%s of %d", c.call, c.disk+1), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newRig(t, nil)
				overPipes(t, r)
				replicas := r.addFar(2, r.disk.geometry.GroupSize())
				r.written(0, 1, replicas...)
				replicas[0].data[0] = 1
				defer replicas[c.disk].hang(c.call)()
				client := r.open("/1/1")
				client.send(&block.Request{Op: block.OpRead, Length: 4096})
				select {
				case req := <-client.s.done:
					client.must(req.Err)
				case <-time.After(time.Minute):
					t.Error("a read waits for it")
				}
				synctest.Wait()
				if left := r.left(); !slices.Equal(left, []block.DiskID{replicas[c.disk].disk}) {
					t.Errorf("%v left", left)
				}
			})
		})
	}
}

// The primary is deposed while a write hangs on a remote replica. The client is disconnected, so
// that it can resend the write to the new primary.
func TestSuccessionDoesNotWaitForAHungCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReplicasRig(t)
		overPipes(t, r)
		c := r.open("/1/1")
		c.must(c.write(0, block4k(1)))
		defer r.disks.replicas[2].hang("")()
		c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
		r.meta.edit(func(m *core.Map) { m.Generation, m.Node = m.Generation+1, "n2" })
		r.m.Changed(r.meta.m.Volume.ID)
		<-c.s.closed
		if req := c.wait(); !errors.Is(req.Err, block.ErrShutdown) {
			t.Errorf("the write: %v", req.Err)
		}
	})
}

// A tick restarts a write that was parked for space, and the file system is frozen. The write must
// not block the ticker, which all volumes share.
func TestFrozenFileSystemDoesNotStopTheClock(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	r.disk.set(func() { r.disk.full = true })
	c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
	thaw, ticked := make(chan struct{}), make(chan struct{})
	r.disk.set(func() { r.disk.full, r.disk.frozen = false, thaw })
	go func() {
		r.m.opened(r.meta.m.Volume.ID).tick(clock.Boot() + core.RetryEvery)
		close(ticked)
	}()
	select {
	case <-ticked:
	case <-time.After(5 * time.Second):
		t.Error("a tick waits for the file system")
	}
	close(thaw)
	<-ticked
	c.must(c.wait().Err)
}

// A local disk hangs, either in a write that the other replicas completed or while the volume
// opens. Another server could serve without that disk, so the hang is reported to the component
// that resigns volumes.
func TestHungDiskIsForAnotherServer(t *testing.T) {
	hung := func(t *testing.T, r *rig, within time.Duration) {
		t.Helper()
		time.Sleep(within)
		if s := r.m.Status(); len(s) != 1 || !s[0].Hung {
			t.Errorf("after %v: %+v", within, s)
		}
	}
	t.Run("write", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newReplicasRig(t)
			overPipes(t, r)
			c := r.open("/1/1")
			c.must(c.write(0, block4k(1)))
			defer r.disk.hang("")()
			c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
			hung(t, r, (core.LateTicks+1)*core.TickEvery)
		})
	})
	t.Run("seal", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newRig(t, nil)
			overPipes(t, r)
			r.written(0, 1, append(r.addFar(2, r.disk.geometry.GroupSize()), r.disk)...)
			defer r.disk.hang("Seal")()
			if _, err := r.tryOpen("/1/1"); err == nil {
				t.Error("it was opened")
			}
			hung(t, r, core.LongTicks*core.TickEvery)
		})
	})
}

// A batch has posted writes to two disks when its reservation hangs on a third. They must start,
// because they hold their replicas' fences.
func TestHungReservationHoldsNoPostedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		group, others := r.disk.geometry.GroupSize(), r.addFar(2, 2*rigSize)
		others[0].far, others[1].far = false, false
		r.meta.place = func(i block.GroupIndex) []block.DiskID { return []block.DiskID{r.disks.replicas[i].disk} }
		c := r.open("")
		var batch []*block.Request
		for i, m := range r.disks.replicas {
			c.must(c.write(int64(i)*group, block4k(1)))
			m.set(func() { m.posts, m.submitted = true, false })
			batch = append(batch, &block.Request{Op: block.OpWrite, Offset: int64(i) * group, Length: 4096, Data: block4k(2), Stream: c.s})
		}
		release := others[1].hang("Reserve")
		go c.d.Submit(batch)
		synctest.Wait()
		for i, m := range r.disks.replicas[:2] {
			if !m.submitted {
				t.Errorf("the write to disk %d has not started", i)
			}
		}
		release()
		for range batch {
			c.must(c.wait().Err)
		}
	})
}
