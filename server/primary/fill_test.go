package primary

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// fillingReplicas makes the replicas of a rig Fillers, and counts the calls of repairs.
type fillingReplicas struct {
	core.Replicas
	older bool // the servers answer ErrUnsupported

	mu    sync.Mutex
	calls map[string]int
}

func (r *fillingReplicas) Member(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (core.Member, error) {
	m, err := r.Replicas.Member(ctx, v, disk)
	if err != nil {
		return nil, err
	}
	return fillingMember{m, r}, nil
}

func (r *fillingReplicas) count(call string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls[call]++
}

type fillingMember struct {
	core.Member
	all *fillingReplicas
}

func (m fillingMember) Fill(f *block.Fill) (written block.BlockSet, err error) {
	if m.all.older {
		return written, block.ErrUnsupported
	}
	if f.Data == nil {
		return written, nil
	}
	m.all.count("Fill")
	return f.Blocks(), m.Write(&block.IO{Generation: f.Generation, Op: block.OpWrite, Offset: f.Offset, Length: f.Length, Data: f.Data})
}

func (m fillingMember) IsHole(g block.Generation, off, length int64) (bool, error) {
	if m.all.older {
		return false, block.ErrUnsupported
	}
	p := make([]byte, length)
	err := m.Member.Read(g, p, off)
	return slices.Max(p) == 0, err
}

func (m fillingMember) Read(g block.Generation, p []byte, off int64) error {
	m.all.count("Read")
	return m.Member.Read(g, p, off)
}

func (m fillingMember) Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.all.count("Digest")
	return m.Member.Digest(ctx, g, seed, off, length, sums)
}

func TestMigrationReadsDataOnceAndNoHoles(t *testing.T) {
	for name, older := range map[string]bool{"with fills": false, "older servers get plain writes": true} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, nil)
			to := r.addFar(1, 2*rigSize)[0]
			replicas := &fillingReplicas{Replicas: r.m.cfg.Replicas, older: older, calls: map[string]int{}}
			r.m.cfg.Replicas = replicas
			c := r.open("/1/1")
			c.must(c.write(0, block4k(1)))
			r.meta.edit(func(m *core.Map) {
				m.Members[0].Leaving = true
				r.meta.place = func(block.RunIndex) []block.DiskID { return []block.DiskID{to.disk} }
			})
			r.m.Changed(r.meta.m.Volume.ID)
			testkit.Eventually(t, 10*time.Second, "the extent group has moved", func() bool {
				return r.read(func(m *core.Map) bool { return m.Runs[0].Disks[0] == to.disk })
			})
			to.set(func() {
				if !bytes.HasPrefix(to.data, block4k(1)) {
					t.Error("the target lacks the data")
				}
			})
			replicas.mu.Lock()
			defer replicas.mu.Unlock()
			if n := replicas.calls; !older && (n["Read"] != 1 || n["Fill"] != 1 || n["Digest"] != 0) {
				t.Errorf("calls: %v, want one read and one fill", n)
			}
		})
	}
}
