package replica

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// thickVolumes is a PreallocationRegistry with one volume on the disk, and one elsewhere.
type thickVolumes struct {
	local, remote block.VolumeID
	rebuilding    atomic.Bool
}

func (r *thickVolumes) Preallocated() []block.VolumeID { return []block.VolumeID{r.local, r.remote} }
func (r *thickVolumes) Rebuilding(block.DiskID) bool   { return r.rebuilding.Load() }

func (r *thickVolumes) ExtentGroupsOn(block.VolumeID, block.DiskID) []block.GroupIndex {
	return []block.GroupIndex{0}
}

func TestPreallocationWaitsForARebuild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, v := newNode(t, "/a"), volume()
		r := &thickVolumes{local: v.ID, remote: volume().ID}
		n.cfg.Preallocation = r
		n.cfg.Describe = func(id block.VolumeID) (image.Description, bool) {
			if id != v.ID {
				t.Error("the disk works on a volume that it does not hold")
			}
			return image.Description{ID: id, Size: v.Size, Version: 1, Policy: map[string]string{image.PreallocateKey: "true"}}, true
		}
		s := n.open()
		defer n.run(s)()
		n.sealed(s, v, 1)
		for i, phase := range []struct {
			rebuilding bool
			lasts      time.Duration
			reserves   bool
		}{{true, time.Minute, false}, {false, rebuildGap / 2, false}, {true, time.Minute, false}, {false, time.Minute, true}} {
			r.rebuilding.Store(phase.rebuilding)
			time.Sleep(phase.lasts)
			if got := s.Reports()[0].Preallocations[v.ID].Reserved; (got > 0) != phase.reserves {
				t.Fatalf("after phase %d, %d bytes are reserved", i, got)
			}
		}
	})
}
