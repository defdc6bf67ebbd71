package replica

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

// thickVolumes is a PreallocationRegistry that counts the volumes on which a disk begins to work.
type thickVolumes struct {
	local, remote block.VolumeID
	rebuilding    atomic.Bool
	begun         atomic.Int64
}

func (r *thickVolumes) Preallocated() []block.VolumeID { return []block.VolumeID{r.local, r.remote} }
func (r *thickVolumes) Rebuilding(block.DiskID) bool   { return r.rebuilding.Load() }

func (r *thickVolumes) RunsOn(block.VolumeID, block.DiskID) []block.RunIndex {
	r.begun.Add(1)
	return nil
}

func TestPreallocationWaitsForARebuild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, v := newNode(t, "/a"), volume()
		r := &thickVolumes{local: v.ID, remote: volume().ID}
		n.cfg.Preallocation = r
		n.cfg.Describe = func(id block.VolumeID) (image.Description, bool) {
			return image.Description{ID: id, Size: v.Size, Version: 1}, true
		}
		s := n.open()
		defer n.run(s)()
		n.sealed(s, v, 1)
		for i, phase := range []struct {
			rebuilding bool
			lasts      time.Duration
			begun      int64
		}{{true, time.Minute, 0}, {false, rebuildGap / 2, 0}, {true, time.Minute, 0}, {false, 2 * rebuildGap, 1}} {
			r.rebuilding.Store(phase.rebuilding)
			time.Sleep(phase.lasts)
			if got := r.begun.Load(); got != phase.begun {
				t.Fatalf("after phase %d, the disk works on %d volumes, want %d", i, got, phase.begun)
			}
		}
	})
}
