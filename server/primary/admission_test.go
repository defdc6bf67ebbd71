package primary

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Seals are queued on a healthy disk. On a dead or hung disk they time out together.
func TestSealQueue(t *testing.T) {
	const turns = 20
	for _, c := range []struct {
		name       string
		each, want time.Duration
		err        error
	}{
		{"slow", time.Second, turns * time.Second, nil},
		{"frozen", time.Second, 2 * time.Second, block.ErrUnavailable},
		{"hung", 10 * time.Second, 10*time.Second + core.LateTicks*core.TickEvery, block.ErrUnavailable},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				q := newRig(t, nil).m.sealQueue(block.DiskID{})
				burst := func(each time.Duration, err error) time.Duration {
					began := time.Now()
					var seals sync.WaitGroup
					for range turns * maxSeals {
						seals.Go(func() { _ = q.run(t.Context(), func() error { time.Sleep(each); return err }) })
					}
					seals.Wait()
					return time.Since(began)
				}
				if took := burst(c.each, c.err); took != c.want {
					t.Errorf("the seals took %v, want %v", took, c.want)
				}
				burst(0, nil)
				if took := burst(time.Second, nil); took != turns*time.Second {
					t.Errorf("after the disk recovered, the seals took %v", took)
				}
			})
		})
	}
}

// congestedDisks are local disks that always report congestion.
type congestedDisks struct{ *memDisks }

type congestedReplica struct{ *memReplica }

func (congestedReplica) Congested() bool { return true }

func (d congestedDisks) Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	m, err := d.memDisks.Replica(ctx, v, disk)
	if local, ok := m.(*memReplica); ok {
		m = congestedReplica{local}
	}
	return m, err
}

func TestCongestedDiskIsNotHung(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReplicasRig(t)
		r.m.cfg.Replicas = congestedDisks{r.disks}
		c := r.open("/1/1")
		c.must(c.write(0, block4k(1)))
		defer r.disk.hang("")()
		c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
		if time.Sleep(10*time.Minute - time.Second); r.m.Status()[0].Hung {
			t.Error("hung although the disk makes progress")
		}
		if time.Sleep(2 * time.Second); !r.m.Status()[0].Hung {
			t.Error("a write is lost for ten minutes, and the disk is not hung")
		}
	})
}

// An idle volume's first request waits for a slot, but only for a second if stuck volumes hold the
// slots.
func TestWakeup(t *testing.T) {
	for _, c := range []struct{ freed, want time.Duration }{
		{2 * core.TickEvery, 2 * core.TickEvery},
		{time.Hour, wakeStallTicks * core.TickEvery},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newRig(t, nil)
			client, slots := r.open(""), r.m.waking.slots
			for range maxWaking {
				slots <- struct{}{}
			}
			free := time.AfterFunc(c.freed, func() { <-slots })
			began := time.Now()
			for range 3 { // only the first waits
				client.must(client.write(0, block4k(1)))
			}
			if took := time.Since(began); took != c.want {
				t.Errorf("a slot is free after %v: the writes took %v, want %v", c.freed, took, c.want)
			}
			if !free.Stop() && len(slots) != maxWaking-1 {
				t.Error("the volume kept its slot")
			}
		})
	}
}

// A volume whose first request has to wait for space does not keep other volumes waiting.
func TestParkedRequestFreesItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		client := r.open("")
		synctest.Wait()
		r.meta.fail = func(call string) error {
			if call == "place" {
				return block.ErrNoSpace
			}
			return nil
		}
		r.meta.edit(func(m *core.Map) { m.Volume.WaitWhenFull = true })
		r.m.Changed(r.meta.m.Volume.ID)
		synctest.Wait()
		client.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(1)})
		synctest.Wait()
		if waiting, slots := r.m.Status()[0].Allocations, len(r.m.waking.slots); waiting != 1 || slots != 0 {
			t.Errorf("%d requests wait and hold %d slots, want 1 and 0", waiting, slots)
		}
	})
}
