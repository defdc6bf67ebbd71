package primary

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// fillingReplicas counts the calls of repairs.
type fillingReplicas struct {
	Replicas

	mu    sync.Mutex
	calls map[string]int
}

func (r *fillingReplicas) Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	m, err := r.Replicas.Replica(ctx, v, disk)
	if err != nil {
		return nil, err
	}
	return fillingReplica{m, r}, nil
}

func (r *fillingReplicas) count(call string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls[call]++
}

type fillingReplica struct {
	replicaio.Replica
	all *fillingReplicas
}

func (m fillingReplica) Fill(f *block.Fill) (block.BlockSet, error) {
	if f.Data != nil {
		m.all.count("Fill")
	}
	return m.Replica.Fill(f)
}

func (m fillingReplica) Read(g block.Generation, p []byte, off int64) error {
	m.all.count("Read")
	return m.Replica.Read(g, p, off)
}

func (m fillingReplica) Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.all.count("Digest")
	return m.Replica.Digest(ctx, g, seed, off, length, sums)
}

func TestMigrationReadsDataOnceAndNoHoles(t *testing.T) {
	r := newRig(t, nil)
	to := r.addFar(1, 2*rigSize)[0]
	replicas := &fillingReplicas{Replicas: r.m.cfg.Replicas, calls: map[string]int{}}
	r.m.cfg.Replicas = replicas
	c := r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	r.meta.edit(func(m *core.Map) {
		drain(m, r.disk.disk, to.disk)
	})
	r.m.Changed(r.meta.m.Volume.ID)
	testkit.Eventually(t, 10*time.Second, "the extent group has moved", func() bool {
		return r.read(func(m *core.Map) bool { return m.ExtentGroups[0].Disks[0] == to.disk })
	})
	to.set(func() {
		if !bytes.HasPrefix(to.data, block4k(1)) {
			t.Error("the target lacks the data")
		}
	})
	replicas.mu.Lock()
	defer replicas.mu.Unlock()
	if n := replicas.calls; n["Read"] != 1 || n["Fill"] != 1 || n["Digest"] != 0 {
		t.Errorf("calls: %v, want one read and one fill", n)
	}
}
