package device

import (
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// A disk reopens although the state directory is full or hangs. No later process may continue the
// instance that ended, or the one that could not be recorded.
func TestInstanceWithoutStateDirectory(t *testing.T) {
	for _, fault := range []string{"full", "hung"} {
		t.Run(fault, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "disk.json")
			synctest.Test(t, func(t *testing.T) {
				var faulty atomic.Bool
				thaw := make(chan struct{})
				fs := vfstest.Inject(vfs.OS{}, func(op vfstest.Op) error {
					switch {
					case faulty.Load() && fault == "hung":
						<-thaw
					case faulty.Load() && op.Kind == "write":
						return block.ErrNoSpace
					}
					return nil
				})
				disk, boot, seen := block.DiskID{UUID: block.NewUUID()}, block.NewUUID(), map[block.UUID]bool{}
				open := func(ended bool) *instance {
					i, err := openInstance(fs, path, disk, boot, vfs.Identity{Mount: "m"}, ended)
					if err != nil || seen[i.uuid] || !i.cacheUntrusted {
						t.Fatalf("instance %+v after %v: %v", i, seen, err)
					}
					seen[i.uuid] = true
					return i
				}
				first := open(false)
				faulty.Store(true)
				if err := first.end(); (err != nil) != (fault == "hung") {
					t.Errorf("ending the instance: %v", err)
				}
				first.close()
				open(true).close()
				faulty.Store(false)
				close(thaw)
				synctest.Wait()
				open(false).close()
			})
		})
	}
}
