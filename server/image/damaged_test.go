package image

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// wreck is threeVersions, with means to damage its files and to fail its file operations.
type wreck struct {
	t     *testing.T
	mem   *vfstest.Mem
	disk  *Disk
	chain string // the path of the chain's directory, from the disk's
	fails func(vfstest.Op) bool
	cause error // of those failures, or nil for ErrIO
}

// newWreck returns a closed disk.
func newWreck(t *testing.T) *wreck {
	l := threeVersions(t)
	w := &wreck{t: t, mem: l.mem, disk: l.disk, chain: snapshot.SnapshotsDir + "/" + l.source().BaseChain().ID.String()}
	testkit.Check(t, l.disk.Close())
	return w
}

func (w *wreck) restart() {
	_ = w.disk.Close() // it may have failed
	w.disk = openDisk(w.t, vfstest.Inject(w.mem, func(op vfstest.Op) error {
		if w.fails != nil && w.fails(op) {
			return cmp.Or(w.cause, block.ErrIO)
		}
		return nil
	}))
}

func (w *wreck) dir(path string) vfs.Dir { return testkit.Must(w.mem.OpenDir("/disk/" + path)) }

func imagePath(id block.VolumeID) string { return device.VolumesDir + "/" + id.String() }

// files lists the files of a directory whose names contain part. The directory may be missing.
func (w *wreck) files(path, part string) (names []string) {
	dir, err := w.mem.OpenDir("/disk/" + path)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	for _, f := range testkit.Must(dir.ReadDir()) {
		if strings.Contains(f.Name, part) {
			names = append(names, f.Name)
		}
	}
	return names
}

func (w *wreck) garble(path, part string) {
	for _, name := range w.files(path, part) {
		f := testkit.Must(w.dir(path).Open(name, 0))
		testkit.Must(f.WriteAt(fill(0xee, int(testkit.Must(f.Stat()).Size)), 0))
	}
}

func (w *wreck) unlink(path, part string) {
	for _, name := range w.files(path, part) {
		testkit.Check(w.t, w.dir(path).Unlink(name))
	}
}

func (w *wreck) remove(paths ...string) {
	for _, path := range paths {
		parent, name, _ := strings.Cut(path, "/")
		testkit.Check(w.t, device.RemoveDir(w.dir(parent), name))
	}
}

func (w *wreck) quarantine(ids ...block.VolumeID) {
	for _, id := range ids {
		testkit.Check(w.t, w.disk.Quarantine(id, "test"))
	}
}

func (w *wreck) tidy(times int) {
	for range times {
		testkit.Check(w.t, w.disk.Tidy(w.t.Context()))
	}
}

func failing(kind, name string) func(vfstest.Op) bool {
	return func(op vfstest.Op) bool { return op.Kind == kind && strings.HasSuffix(op.Name, name) }
}

func onlyOnce(fails func(vfstest.Op) bool) func(vfstest.Op) bool {
	var done atomic.Bool
	return func(op vfstest.Op) bool { return fails(op) && !done.Swap(true) }
}

func TestWhenTheLogsOfADamagedChainAreDeleted(t *testing.T) {
	type ids = []block.VolumeID
	both := ids{volB, volC}
	noManifests := func(w *wreck) { w.unlink(w.chain, "manifest") }
	noSnapshots := func(w *wreck) { w.remove(imagePath(volB), imagePath(volC)) }
	emptyIndex := func(w *wreck) {
		testkit.Check(w.t, testkit.Must(w.dir(imagePath(volC)).Open(index.FileName, 0)).Truncate(0))
	}
	otherChain := func(w *wreck) {
		w.restart()
		testkit.Must(w.disk.CreateSnapshotImage(Description{ID: volD, Size: extent}, volE, nil))
	}
	halfPurged := func(w *wreck) {
		noSnapshots(w)
		testkit.Check(w.t, w.dir(device.QuarantineDir).Mkdir(volD.String()+".1"))
	}
	badHeader := func(w *wreck) { w.garble(imagePath(volC), index.FileName) }
	for _, c := range []struct {
		name        string
		damage      func(*wreck) // besides that to the manifests
		quarantined ids
		purged      block.VolumeID
		fails       func(vfstest.Op) bool // during a first Purge, which must keep the logs
		deleted     bool
	}{
		{name: "the source is in sync", purged: volA},
		{name: "the source is deleted", quarantined: ids{volA}, purged: volA},
		{name: "the manifests are missing", damage: noManifests, purged: volA},
		{name: "one snapshot remains", quarantined: ids{volB}, purged: volB},
		{name: "it has a damaged header", damage: badHeader, quarantined: ids{volB}, purged: volB},
		{name: "it has no index", damage: func(w *wreck) { w.unlink(imagePath(volC), index.FileName) }, quarantined: ids{volB}, purged: volB},
		{name: "the snapshots have vanished", damage: noSnapshots, purged: volA},
		{name: "the source is deleted then", damage: noSnapshots, quarantined: ids{volA}, purged: volA},
		{name: "a snapshot has an empty index", damage: emptyIndex, quarantined: ids{volB}, purged: volB},
		{name: "another chain has snapshots", damage: otherChain, quarantined: both, purged: volC, deleted: true},
		{name: "one of those is purged", damage: otherChain, quarantined: ids{volB, volC, volD}, purged: volD},
		{name: "another purge was interrupted", damage: halfPurged, purged: volD},
		{name: "another volume is purged", quarantined: both, purged: volD},
		{name: "the last snapshot is purged", quarantined: both, purged: volC, deleted: true},
		{name: "that has a damaged header", damage: badHeader, quarantined: both, purged: volC, deleted: true},
		{name: "all snapshots are being replaced", quarantined: both, purged: volA, deleted: true},
		{name: "the chain was never committed", damage: func(w *wreck) { noManifests(w); noSnapshots(w) }, purged: volA, deleted: true},
		{name: "an index cannot be opened", quarantined: ids{volB}, purged: volB, fails: failing("open", index.FileName)},
		{name: "a header cannot be read", quarantined: ids{volB}, purged: volB, fails: failing("read", index.FileName)},
		{name: "an image cannot be opened", quarantined: ids{volB}, purged: volB, fails: failing("opendir", volC.String())},
		{name: "the chain cannot be listed", damage: noSnapshots, purged: volA, fails: onlyOnce(failing("opendir", snapshot.SnapshotsDir))},
		{name: "a manifest's stat fails", damage: noSnapshots, purged: volA, fails: failing("stat", "manifest.a")},
		{name: "a quarantined image cannot be opened", quarantined: both, purged: volC, fails: failing("opendir", volC.String()+".1"), deleted: true},
		{name: "a stat fails", quarantined: both, purged: volC, fails: failing("stat", datafile.FileName), deleted: true},
		{name: "a listing fails", quarantined: both, purged: volC, fails: failing("readdir", ""), deleted: true},
		{name: "an unlink fails", quarantined: both, purged: volC, fails: failing("unlink", ".log"), deleted: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWreck(t)
			logs := w.files(w.chain, ".log")
			if w.garble(w.chain, "manifest"); c.damage != nil {
				c.damage(w)
			}
			w.restart()
			w.tidy(1)
			w.quarantine(c.quarantined...)
			if w.fails = c.fails; c.fails != nil {
				if err := w.disk.Purge(c.purged); err == nil || !slices.Equal(w.files(w.chain, ".log"), logs) {
					t.Fatalf("the purge returned %v, and left %v", err, w.files(w.chain, ""))
				}
				if len(w.disk.histories.Of(volA)) == 0 {
					t.Fatal("the next purge would skip the chain")
				}
				w.fails = nil
				w.restart()
			}
			testkit.Check(t, w.disk.Purge(c.purged))
			if w.tidy(1); c.deleted {
				logs = nil
			}
			if left := w.files(w.chain, ".log"); !slices.Equal(left, logs) || c.deleted != (len(w.disk.histories.Of(volA)) == 0) {
				t.Fatalf("the logs %v are left, want %v", left, logs)
			}
		})
	}
}

func TestDamagedChainAndFilesThatFailLater(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*wreck)
		deleted bool
	}{
		"a snapshot vanishes":                    {change: func(w *wreck) { w.remove(imagePath(volC)) }},
		"the chain vanishes":                     {func(w *wreck) { w.quarantine(volC); w.remove(w.chain) }, true},
		"the quarantined headers are unreadable": {func(w *wreck) { w.quarantine(volC); w.fails = failing("read", index.FileName) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWreck(t)
			w.garble(w.chain, "manifest")
			w.restart()
			w.quarantine(volB)
			c.change(w)
			testkit.Check(t, w.disk.Purge(volA))
			if deleted := len(w.disk.histories.All()) == 0; deleted != c.deleted {
				t.Fatalf("deleted: %t", deleted)
			}
		})
	}
}

func TestLostChainIsReportedUntilItsSnapshotsAreReplaced(t *testing.T) {
	for name, lose := range map[string]func(*wreck){
		"directory": func(w *wreck) { w.remove(w.chain) },
		"manifests": func(w *wreck) { w.garble(w.chain, "manifest") },
		"directory of an open disk": func(w *wreck) {
			w.restart()
			hasDamagedChains(w.t, w.disk, 0)
			testkit.Check(w.t, w.disk.Check())
			w.remove(w.chain)
			want(w.t, w.disk.Check(), block.ErrIO)
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWreck(t)
			lose(w)
			for _, id := range []block.VolumeID{volB, volC} {
				w.restart()
				getImage(t, w.disk, volA) // drops its link
				hasDamagedChains(t, w.disk, 1)
				w.quarantine(id)
				testkit.Must(w.disk.CreateSnapshotImage(Description{ID: id, Size: extent}, volA, nil))
			}
			hasDamagedChains(t, w.disk, 0)
			testkit.Check(t, w.disk.Check())
		})
	}
}

func TestPowerCutIsNoDamage(t *testing.T) {
	k := newKin(t, false, extent)
	k.write(volA, 0, grain)
	k.cutPower(func() {
		k.snapshot(volB)
		k.write(volA, 0, grain)
		deleteImage(t, k.disk, volB)
	}, func(after *kin, _ bool) { hasDamagedChains(after.t, after.disk, 0) })
}

func TestReadErrorsDuringASave(t *testing.T) {
	for name, lasts := range map[string]bool{"one error loses nothing": false, "a bad sector loses its block": true} {
		t.Run(name, func(t *testing.T) {
			w := newWreck(t)
			w.restart()
			source := openVerifying(t, w.disk, volA)
			if w.fails = failing("read", datafile.FileName); !lasts {
				w.fails = onlyOnce(w.fails)
			}
			testkit.Check(t, do(source, put(1, 3*grain, blocksOf("d"))))
			w.fails = nil
			hasBlocks(t, source, "bcad")
			snapshot := openVerifying(t, w.disk, volB)
			if !lasts {
				hasBlocks(t, snapshot, "aaaa")
				return
			}
			hasBlocks(t, snapshot, "aaa")
			err := snapshot.ReadAt(make([]byte, grain), 3*grain)
			if want(t, err, block.ErrCorrupt); !strings.Contains(err.Error(), "is unreadable") {
				t.Error(err)
			}
		})
	}
}

// One copy of each segment is missing, and the other fails for a while.
func TestPassingReadErrorOfAnIndexLosesNothing(t *testing.T) {
	for name, task := range map[string]func(*wreck){
		"scrub": func(w *wreck) {
			for _, id := range []block.VolumeID{volB, volC} {
				testkit.Check(w.t, getImage(w.t, w.disk, id).MarkOwn(testkit.Must(block.NewChangeMap(0, extent))))
			}
		},
		"merge":   func(w *wreck) { deleteImage(w.t, w.disk, volC) },
		"reclaim": func(w *wreck) { deleteImage(w.t, w.disk, volA) },
	} {
		t.Run(name, func(t *testing.T) {
			for n := 0; ; n++ {
				w := newWreck(t)
				w.unlink(w.chain, ".b")
				segment := w.files(w.chain, ".a")[n]
				if segment == "manifest.a" { // the last one
					return
				}
				w.restart()
				w.fails = failing("read", segment)
				task(w)
				w.tidy(3)
				w.fails = nil
				w.tidy(8)
				hasBlocks(t, openVerifying(t, w.disk, volB), "aaaa")
				if files := w.files(w.chain, ""); slices.Contains(files, segment) {
					t.Fatalf("%s was not replaced: %v", segment, files)
				}
			}
		})
	}
}

func TestOneFailedReadOfTheLastCopyLosesNothing(t *testing.T) {
	for n, reads := 1, 1; n <= reads; n++ {
		w := newWreck(t)
		w.unlink(w.chain, ".b")
		reads, w.fails = 0, func(op vfstest.Op) bool {
			if !failing("read", ".a")(op) {
				return false
			}
			reads++
			return reads == n
		}
		w.restart()
		testkit.Check(t, do(openVerifying(t, w.disk, volA), put(1, 0, blocksOf("zzzz"))))
		w.tidy(2)
		hasBlocks(t, openVerifying(t, w.disk, volB), "aaaa")
	}
}
