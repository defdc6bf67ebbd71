package primary

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// newReplicasRig returns a rig whose volume has three replicas, two of them remote.
func newReplicasRig(t testing.TB) *rig {
	r := newRig(t, func(m *core.Map) { m.Volume.Replicas = 3 })
	r.addFar(2, 2*rigSize)
	var disks []block.DiskID
	for _, m := range r.disks.replicas {
		disks = append(disks, m.disk)
	}
	r.meta.place = func(block.GroupIndex) []block.DiskID { return disks }
	return r
}

// addFar adds n disks behind links, which have room for the first size bytes of the volume.
func (r *rig) addFar(n int, size int64) []*memReplica {
	have := len(r.disks.replicas)
	for i := range n {
		m := newReplica(block.DiskID{UUID: id(byte(have + i + 1))}, r.disk.geometry, size)
		m.far, m.exact = true, true
		r.disks.replicas = append(r.disks.replicas, m)
	}
	return r.disks.replicas[have:]
}

func TestConformanceOfMembers(t *testing.T) {
	nbdtest.Conformance(t, func(t *testing.T, s block.Stream) block.Device {
		r := newReplicasRig(t)
		d, err := r.m.Open(t.Context(), r.name("/1/1"), s)
		testkit.Check(t, err)
		return d
	})
}

// Under load, one replica at a time becomes unreachable and returns. All replicas end up identical.
func TestMembersComeAndGo(t *testing.T) {
	seeds(t, 2, func(t *testing.T, rnd *rand.Rand) {
		newReplicasRig(t).comeAndGo(t, rnd, func(block.DiskID) {})
	})
}

func (r *rig) comeAndGo(t *testing.T, rnd *rand.Rand, cut func(block.DiskID)) {
	defer func() {
		if t.Failed() {
			t.Log(r.dump())
		}
	}()
	stop := make(chan struct{})
	var trouble, clients sync.WaitGroup
	trouble.Go(func() {
		for n := 0; ; n++ {
			m := r.disks.replicas[1+n/2%2]
			select {
			case <-stop:
				m.set(func() { m.available = true })
				return
			case <-time.After(20 * time.Millisecond):
				m.set(func() { m.available = n%2 == 1 })
				if n%2 == 0 {
					cut(m.disk)
				}
			}
		}
	})
	for k := range 4 {
		c := r.open("/1/1")
		own := rand.New(rand.NewPCG(rnd.Uint64(), uint64(k)))
		clients.Go(func() { c.hammer(own, int64(k)) })
	}
	clients.Wait()
	close(stop)
	trouble.Wait()
	testkit.Eventually(t, 10*time.Second, "all members are in", func() bool {
		in := 0
		r.read(func(m *core.Map) bool {
			for _, rec := range m.Replicas {
				if rec.In {
					in++
				}
			}
			return true
		})
		return in == 3
	})
	for _, m := range r.disks.replicas[1:] {
		if why := differ(r.disk, m); why != "" {
			t.Error(why)
		}
	}
}

func holds(m *core.Map, disk block.DiskID) bool {
	return slices.ContainsFunc(m.ExtentGroups, func(r core.ExtentGroup) bool { return slices.Contains(r.Disks, disk) })
}

// TestRunsMoveUnderLoad drains the disks in turn under load. Each extent group migrates to the
// previously drained disk.
func TestRunsMoveUnderLoad(t *testing.T) {
	seeds(t, 1, func(t *testing.T, rnd *rand.Rand) {
		r := newReplicasRig(t)
		spare := r.addFar(1, 2*rigSize)[0]
		overLinks(t, r)
		var clients sync.WaitGroup
		stop := make(chan struct{})
		for k := range 4 {
			c := r.open("/1/1")
			own := rand.New(rand.NewPCG(rnd.Uint64(), uint64(k)))
			clients.Go(func() {
				for {
					c.must(c.do(&block.Request{Op: block.OpZero, Offset: int64(k+1) * 8 << 20, Length: 1 << 20}))
					c.hammer(own, int64(k))
					select {
					case <-stop:
						return
					default:
					}
				}
			})
		}
		for _, m := range r.disks.replicas[:3] {
			testkit.Eventually(t, 10*time.Second, "a run is there", func() bool { return r.read(func(m *core.Map) bool { return len(m.ExtentGroups) > 0 }) })
			testkit.Eventually(t, 10*time.Second, "the disk has no run any more, and forgot them", func() bool {
				if r.read(func(mp *core.Map) bool { return len(mp.Move.ExtentGroups) == 0 && holds(mp, m.disk) }) { // clients allocate more
					r.meta.edit(func(mp *core.Map) { drain(mp, m.disk, spare.disk) })
					r.m.Changed(r.meta.m.Volume.ID)
				}
				return r.read(func(mp *core.Map) bool {
					return !holds(mp, m.disk) &&
						!slices.ContainsFunc(mp.Replicas, func(rec core.ReplicaRecord) bool { return rec.Disk == m.disk && rec.Moved > 0 })
				})
			})
			spare = m
		}
		close(stop)
		clients.Wait()
		var all []*memReplica
		for _, m := range r.disks.replicas {
			if m != spare {
				all = append(all, m)
			}
		}
		for _, m := range all[1:] {
			if why := differ(all[0], m); why != "" {
				t.Error(why)
			}
		}
	})
}

func differ(a, b *memReplica) string {
	a.mu.Lock()
	defer a.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	for off := 0; off < len(a.data); off += 4096 {
		if !bytes.Equal(a.data[off:off+4096], b.data[off:off+4096]) {
			return fmt.Sprintf("disks %s and %s differ at %d", a.disk, b.disk, off)
		}
	}
	return ""
}

// dump returns the core's state for a failure message.
func (r *rig) dump() string {
	out := ""
	for _, v := range r.m.volumes {
		v.v.mu.Lock()
		c := v.v.core
		out += fmt.Sprintf("core %+v\n", *c)
		for _, rep := range c.Replicas() {
			out += fmt.Sprintf("replica %+v\n", *rep)
		}
		v.v.mu.Unlock()
	}
	for _, e := range r.meta.events[max(0, len(r.meta.events)-8):] {
		out += e.Type + ": " + e.Message + "\n"
	}
	return out
}
