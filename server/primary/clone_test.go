package primary

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Clients write a number to one block and then to another. A clone has every write acknowledged
// before it was requested, no write without its predecessor, and the same content on every replica.
func TestH56CutUnderLoad(t *testing.T) {
	r := newReplicasRig(t)
	const clients, cuts = 4, 30
	var acknowledged [clients]atomic.Uint64
	var stop atomic.Bool
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop.Store(true)
	for k := range clients {
		c := r.open("/1/1")
		writers.Go(func() {
			page := make([]byte, 4096)
			for n := uint64(1); !stop.Load(); n++ {
				binary.LittleEndian.PutUint64(page, n)
				for i := range int64(2) {
					if err := c.write((2*int64(k)+i)*4096, page); err != nil {
						t.Error(err)
						return
					}
				}
				acknowledged[k].Store(n)
			}
		})
	}
	for k := range clients { // otherwise the first clone is empty and involves no disk
		testkit.Eventually(t, 10*time.Second, "client writes", func() bool { return acknowledged[k].Load() > 0 })
	}
	for i := range cuts {
		var before [clients]uint64
		for k := range before {
			before[k] = acknowledged[k].Load()
		}
		volume := block.VolumeID{UUID: id(byte(i + 100))}
		r.meta.edit(func(m *core.Map) {
			m.Clones = []core.PendingClone{{Volume: volume, Name: fmt.Sprint(i), Size: rigSize}}
		})
		r.m.Changed(r.meta.m.Volume.ID)
		testkit.Eventually(t, 10*time.Second, "the cut is made", func() bool { return r.read(func(m *core.Map) bool { return len(m.Clones) == 0 }) })
		first := r.disks.replicas[0].cloneData
		for _, m := range r.disks.replicas {
			m.set(func() {
				if m.clone.Volume != volume || !m.cloneWhole || !bytes.Equal(m.cloneData, first) {
					t.Errorf("cut %d: disk %s has another content than the first, or none", i, m.disk)
				}
			})
		}
		for k := range clients {
			a, b := binary.LittleEndian.Uint64(first[2*k*4096:]), binary.LittleEndian.Uint64(first[(2*k+1)*4096:])
			if b < before[k] || a < b || a > b+1 {
				t.Errorf("cut %d: client %d wrote %d and then %d; %d was acknowledged before", i, k, a, b, before[k])
			}
		}
	}
}
