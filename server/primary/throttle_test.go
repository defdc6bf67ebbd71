package primary

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/clock"
)

// Once the burst allowance is used up, the alarm starts every request.
func TestThrottledRequestsAllocateNothing(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector makes pools forget")
	}
	r := newRig(t, nil)
	c := r.open("")
	c.must(c.write(0, make([]byte, 16<<20)))
	r.meta.edit(func(m *Map) { m.Volume.Limits.IOPS = 500 })
	r.m.Changed(r.meta.m.Volume.ID)
	run := batches(t, r, block.OpWrite, false, 32)
	for deadline := time.Now().Add(time.Minute); r.m.Status()[0].ThrottledTime == 0; run() {
		if time.Now().After(deadline) {
			t.Fatal("no request was throttled")
		}
	}
	// Ticks and the refilling of pools allocate a little meanwhile.
	if n := testing.AllocsPerRun(10, run); n >= 16 {
		t.Errorf("%.2f allocations per 32 requests", n)
	}
}

// sharedDisks are local disks that other volumes use too.
type sharedDisks struct{ *memDisks }

type sharedMember struct{ *memMember }

func (sharedMember) Shared() bool { return true }

func (d sharedDisks) Member(ctx context.Context, v VolumeInfo, disk block.DiskID) (Member, error) {
	m, err := d.memDisks.Member(ctx, v, disk)
	if local, ok := m.(*memMember); ok {
		m = sharedMember{local}
	}
	return m, err
}

func TestTickTellsOfSharedDisk(t *testing.T) {
	for _, shared := range []bool{false, true} {
		r := newRig(t, nil)
		if shared {
			r.m.cfg.Replicas = sharedDisks{r.disks}
		}
		c := r.open("")
		c.must(c.write(0, make([]byte, 4096)))
		v := r.m.opened(r.meta.m.Volume.ID)
		v.tick(clock.Boot())
		v.event(func(c *Core) {
			if c.Throttles() != shared {
				t.Errorf("shared disk: %v; the volume yields: %v", shared, c.Throttles())
			}
		})
	}
}
