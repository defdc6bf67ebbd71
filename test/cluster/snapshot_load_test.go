package cluster_test

import (
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Several writers each write a number to one block and then to another. Meanwhile snapshots are
// taken, and a replica's server and then the primary are killed. No request fails, and each
// snapshot captures one instant between its call and its reply.
func TestSnapshotsUnderLoad(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "64MiB", rig.Spec{Disks: rig.XFS(320 * mib)})
	c := r.Follow(t, r.uris)
	const writers = 8
	var acknowledged [writers]atomic.Uint64
	var longest atomic.Int64
	var stop atomic.Bool
	var load sync.WaitGroup
	defer load.Wait()
	defer stop.Store(true)
	for k := range writers {
		load.Go(func() {
			page := make([]byte, 4096)
			for n := uint64(1); !stop.Load(); n++ {
				binary.LittleEndian.PutUint64(page, n)
				for i := range int64(2) {
					began := time.Now()
					if _, err := c.WriteAt(page, pageOf(k, i)); err != nil {
						t.Errorf("writer %d: %v", k, err)
						return
					}
					if took := int64(time.Since(began)); took > longest.Load() {
						longest.Store(took)
					}
				}
				acknowledged[k].Store(n)
			}
		})
	}
	for k := range writers {
		testkit.Eventually(t, timeout, "it writes", func() bool { return acknowledged[k].Load() > 0 })
	}
	r.whole(t)
	r.survivesAny(t)
	for i, kill := range []func() *cluster.Server{nil, nil, func() *cluster.Server { return r.other(t) }, func() *cluster.Server {
		primary, _ := r.primary(t)
		return primary
	}} {
		var before, after [writers]uint64
		for k := range before {
			before[k] = acknowledged[k].Load()
		}
		longest.Store(0)
		at, name, began := r.Servers[0], fmt.Sprint("s", i), time.Now()
		var dead *cluster.Server
		if kill != nil {
			if dead = kill(); at == dead {
				at = r.Servers[1]
			}
			dead.Kill()
		}
		testkit.Eventually(t, time.Minute, "there is a snapshot", func() bool {
			_, err := at.CLI(t.Context(), "snapshot", "create", "v", name)
			return err == nil
		})
		took := time.Since(began)
		for k := range after {
			after[k] = acknowledged[k].Load()
		}
		t.Logf("snapshot %d took %v, the longest write %v", i, took, time.Duration(longest.Load()))
		u, err := at.Attach(t.Context(), name)
		testkit.Check(t, err)
		snap := connect(t, at, u)
		for k := range writers {
			var page [2][4096]byte
			testkit.Check(t, snap.read(pageOf(k, 0), page[0][:]))
			testkit.Check(t, snap.read(pageOf(k, 1), page[1][:]))
			first, second := binary.LittleEndian.Uint64(page[0][:]), binary.LittleEndian.Uint64(page[1][:])
			if second < before[k] || first < second || first > second+1 || second > after[k]+1 {
				t.Errorf("snapshot %d has %d and then %d of writer %d, who had written %d before and %d after", i, first, second, k, before[k], after[k])
			}
		}
		if dead != nil {
			ready(t, dead)
			r.whole(t)
		}
	}
}

func pageOf(writer int, second int64) int64 { return (int64(writer) + second*1000) * 4096 }
