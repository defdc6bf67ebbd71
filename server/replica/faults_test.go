package replica

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// faultyDisk is a file system in which the disk /a fails after some operations.
type faultyDisk struct {
	vfs.FS
	err    error
	left   atomic.Int64 // operations that succeed; negative once one has failed
	healed atomic.Bool
}

func (f *faultyDisk) OpenDir(path string) (vfs.Dir, error) {
	if path != "/a" {
		return f.FS.OpenDir(path)
	}
	return vfstest.Inject(f.FS, func(op vfstest.Op) error {
		if f.healed.Load() || f.left.Add(-1) >= 0 {
			return nil
		}
		return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: f.err}
	}).OpenDir(path)
}

// startWithFault starts a server whose first disk fails, and reports whether the start or the first
// rounds of the disk's loops have met the fault. The other disk must work, and the first must
// return by itself.
func (n *node) startWithFault(err error, at int64) (met bool) {
	fs := &faultyDisk{FS: n.mem, err: err}
	fs.left.Store(at)
	n.cfg.FS = fs
	s := n.open()
	defer n.run(s)()
	time.Sleep(checkEvery)
	synctest.Wait()
	met = fs.left.Load() < 0
	if r := s.Reports()[1]; !r.Online {
		n.t.Fatalf("fault at operation %d: the other disk is %+v", at, r)
	}
	fs.healed.Store(true)
	time.Sleep(reopenLongest)
	if r := s.Reports()[0]; !r.Online {
		n.t.Fatalf("fault at operation %d: the disk stays %+v", at, r)
	}
	return met
}

func TestStartSurvivesAFaultAtEveryOperation(t *testing.T) {
	for name, prepare := range map[string]func(*node){
		"blank": func(*node) {},
		"new epoch": func(n *node) {
			s := n.open()
			n.must(write(n.sealed(s, volume(), 1), 1, 1, 'a'))
			n.must(s.Close())
			n.cfg.Epoch = block.MetadataEpoch{Number: 1, ID: block.NewUUID()}
		},
	} {
		for _, err := range []error{block.ErrNoSpace, block.ErrIO} {
			t.Run(fmt.Sprint(name, "/", err), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					for at := int64(0); ; at++ {
						n := newNode(t, "/a", "/b")
						if prepare(n); !n.startWithFault(err, at) {
							t.Logf("%d file operations", at)
							return
						}
					}
				})
			})
		}
	}
}

func TestDamagedDiskDoesNotPreventTheStart(t *testing.T) {
	for name, damage := range map[string]func(vfs.Dir) error{
		"gabion.json": func(dir vfs.Dir) error { return vfs.Replace(dir, "gabion.json", make([]byte, 200)) },
		"volumes":     func(dir vfs.Dir) error { return dir.Rmdir("volumes") },
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t, "/a", "/b")
			n.must(n.open().Close())
			n.must(damage(testkit.Must(n.mem.OpenDir("/a"))))
			s := n.open()
			if r := s.Reports(); r[0].Online || !strings.Contains(r[0].Problem, name) || !r[1].Online {
				t.Errorf("the disks are %+v", r)
			}
			n.must(s.Close())
		})
	}
}
