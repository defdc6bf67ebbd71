package image

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// loggedForOffline makes volA a logged snapshot of a new volume, whose first extent has data.
func loggedForOffline(t *testing.T, d *Disk) (source *Image) {
	source = newImage(t, d, volB, 2*extent)
	testkit.Check(t, errors.Join(source.SetChecksums(true), do(source, put(1, 0, fill('a', extent)))))
	c := block.Clone{Volume: volA, Size: 2 * extent, Generation: 1, ExtentGroups: allGroups(source), Snapshot: true}
	testkit.Check(t, errors.Join(source.StartClone(c), source.FinishClone(t.Context(), volA)))
	return source
}

func TestOfflineSnapshotIsExactAfterEveryPowerCut(t *testing.T) {
	t.Parallel()
	mem, random := labFS(t), rand.New(rand.NewPCG(1, 0))
	var crashes []*vfstest.Mem
	armed := false
	d := openDisk(t, vfstest.Inject(mem, func(op vfstest.Op) error {
		for n := 0; armed && n < 4 && (op.Kind == "datasync" || op.Kind == "rename"); n++ {
			crashes = append(crashes, mem.Crash(uint64(len(crashes))))
		}
		return nil
	}))
	source := loggedForOffline(t, d)
	armed = true
	for seq := 2; seq < 14; seq++ {
		testkit.Check(t, do(source, put(seq, random.Int64N(extent/grain)*grain, fill(byte(seq), 3*grain))))
	}
	testkit.Check(t, errors.Join(d.Quarantine(volB, "test"), d.Tidy(t.Context())))
	armed = false

	data, found := make([]byte, extent), make([]block.Inspected, extent/grain)
	for n, crashed := range crashes {
		offline, closeAll := openOffline(t, crashed, new(vfstest.Rules))
		offline.ReadBlocks(data, 0, found)
		if !bytes.Equal(data, fill('a', extent)) || offline.Doubt != "" || offline.IsHole(0, extent) || !offline.IsHole(extent, extent) {
			t.Fatalf("crash %d: the snapshot differs; doubt: %q", n, offline.Doubt)
		}
		for at, b := range found {
			if !b.Condition.Readable() {
				t.Fatalf("crash %d: block %d is %+v", n, at, b)
			}
		}
		closeAll()
	}
}

func TestOfflineSnapshotChangesWithItsChainAndBase(t *testing.T) {
	t.Parallel()
	fs, c := realDisk(t)
	d := testkit.Must(Open(fs, c))
	testkit.Check(t, errors.Join(do(loggedForOffline(t, d), put(2, 0, fill('b', grain))), d.Close()))
	changed := func() int64 {
		disk := testkit.Must(OpenOffline(fs, c.Path))
		defer disk.Close()
		i := testkit.Must(disk.Image(volA))
		defer i.Close()
		return i.Changed
	}
	for _, pattern := range []string{"snapshots/*", "snapshots/*/*.log", "snapshots/*/manifest.b", "volumes/*/head.img"} {
		before, path := changed(), testkit.Must(filepath.Glob(filepath.Join(c.Path, pattern)))[0]
		testkit.Eventually(t, 10*time.Second, "a change of "+pattern+" shows", func() bool { // timestamps are coarse
			testkit.Check(t, os.Chtimes(path, time.Now(), time.Now()))
			return changed() != before
		})
	}
}
