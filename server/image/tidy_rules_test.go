package image

import (
	"errors"
	"maps"
	"slices"
	"strings"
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

// Each row says which of Tidy, PurgeAttempts and Purge delete the original layer of volB.
func TestWhenALayerIsDeleted(t *testing.T) {
	quarantine := func(w *wreck) { w.quarantine(volB) }
	vanish := func(w *wreck) { w.remove(imagePath(volB)); w.restart() }
	create := func(w *wreck) {
		testkit.Must(w.disk.CreateSnapshotImage(Description{ID: volB, Size: extent}, volA, nil))
	}
	allocate := func(w *wreck) { newImage(w.t, w.disk, volB, extent) }
	fail := func(kind, name string) func(*wreck) {
		return func(w *wreck) { w.restart(); w.disk.histories.Layers(); w.fails = failing(kind, name) }
	}
	cut := func(w *wreck) {
		source := getImage(w.t, w.disk, volA)
		testkit.Check(w.t, source.StartClone(block.Clone{Volume: volB, Size: source.Size(), Generation: 2, Snapshot: true}))
	}
	type steps = []func(*wreck)
	for _, c := range []struct {
		name                  string
		steps                 steps
		tidy, attempts, purge bool
	}{
		{name: "its image names it"},
		{name: "its image is damaged", steps: steps{func(w *wreck) { w.garble(imagePath(volB), index.FileName) }}},
		{name: "its image is quarantined", steps: steps{quarantine}, purge: true},
		{name: "it has no image", steps: steps{vanish}, attempts: true, purge: true},
		{name: "two layers have no image", steps: steps{vanish, create, vanish}, attempts: true, purge: true},
		{name: "an attempt is running", steps: steps{vanish, cut}},
		{name: "its image is being replaced", steps: steps{quarantine, create}, tidy: true},
		{name: "a seal has created an empty image", steps: steps{vanish, create}, attempts: true},
		{name: "a resync has started", steps: steps{vanish, create, allocate}, tidy: true, attempts: true, purge: true},
		{name: "a plain image has replaced it", steps: steps{quarantine, allocate}, purge: true},
		{name: "another attempt has left a plain image", steps: steps{vanish, allocate}, attempts: true, purge: true},
		{name: "the new image cannot be opened", steps: steps{quarantine, create, fail("open", index.FileName)}},
		{name: "the quarantine cannot be listed", steps: steps{quarantine, fail("readdir", "")}},
		{name: "the same, with a new image", steps: steps{vanish, create, fail("readdir", "")}},
		{name: "the disk is closed", steps: steps{vanish, func(w *wreck) { testkit.Check(w.t, w.disk.Close()) }}},
	} {
		t.Run(c.name, func(t *testing.T) {
			deletes := func(call func(*Disk, block.VolumeID) error) bool {
				w := newWreck(t)
				w.restart()
				for _, step := range c.steps {
					step(w)
				}
				if (c.attempts || c.purge) && !slices.Contains(w.disk.Quarantined(), volB) {
					t.Fatal("the collector would not find the layer")
				}
				if err := call(w.disk, volB); err != nil && w.fails == nil && !errors.Is(err, block.ErrShutdown) {
					t.Fatal(err)
				}
				w.fails, w.mem = nil, w.mem.Crash(1)
				w.restart()
				hasBlocks(t, openVerifying(t, w.disk, volC), "baaa")
				return !slices.ContainsFunc(w.disk.histories.Layers()[volB], func(l snapshot.PlacedLayer) bool { return l.Number == 1 })
			}
			tidy := deletes(func(d *Disk, _ block.VolumeID) error { return d.Tidy(t.Context()) })
			if attempts, purge := deletes((*Disk).PurgeAttempts), deletes((*Disk).Purge); tidy != c.tidy || attempts != c.attempts || purge != c.purge {
				t.Fatalf("deleted by Tidy: %t, by PurgeAttempts: %t, by Purge: %t", tidy, attempts, purge)
			}
		})
	}
}

func TestLayersInUseAreNoOrphans(t *testing.T) {
	w := newWreck(t)
	w.restart()
	if ids := w.disk.Quarantined(); len(ids) > 0 {
		t.Errorf("the collector would examine %v", ids)
	}
}

func TestWhenAnIntactChainIsDeleted(t *testing.T) {
	type ids = []block.VolumeID
	for _, c := range []struct {
		name           string
		deleted        ids
		fails          func(vfstest.Op) bool // during the last purge, and the Tidy after it
		chain, retired bool                  // what remains
	}{
		{name: "its source remains", deleted: ids{volB, volC}, chain: true},
		{name: "a snapshot remains", deleted: ids{volA, volB}, chain: true, retired: true},
		{name: "the source goes last", deleted: ids{volB, volC, volA}},
		{name: "a snapshot goes last", deleted: ids{volA, volC, volB}},
		{name: "the source cannot be opened", deleted: ids{volB, volC}, fails: failing("open", datafile.FileName), chain: true},
		{name: "the chain cannot be opened", deleted: ids{volB, volC, volA}, fails: failing("readdir", ".1"), chain: true},
		{name: "its manifests cannot be read", deleted: ids{volB, volA}, fails: failing("read", ""), chain: true, retired: true},
		{name: "its base cannot be deleted", deleted: ids{volA, volB, volC}, fails: failing("unlink", datafile.FileName), chain: true, retired: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWreck(t)
			w.restart()
			last := c.deleted[len(c.deleted)-1]
			for _, id := range c.deleted[:len(c.deleted)-1] {
				deleteImage(t, w.disk, id)
			}
			w.quarantine(last)
			w.restart()
			h := w.disk.histories.All()[0]
			w.fails = c.fails
			if err := errors.Join(w.disk.Purge(last), w.disk.Tidy(t.Context())); c.fails == nil {
				testkit.Check(t, err)
				if listed := w.disk.histories.Find(h.ID) != nil; listed != c.chain || errors.Is(h.CheckBase(), snapshot.ErrChainGone) == listed {
					t.Fatalf("the chain is listed: %t, and its use returns %v", listed, h.CheckBase())
				}
			}
			if chain, retired := w.files(w.chain, ""), w.files(device.VolumesDir, snapshot.RetiredPrefix); len(chain) > 0 != c.chain || len(retired) > 0 != c.retired {
				t.Fatalf("%v and %v remain", chain, retired)
			}
		})
	}
}

func TestWhenAnEmptyChainIsAboutToBeUsed(t *testing.T) {
	t.Run("its base has joined it in memory", func(t *testing.T) {
		h := newSumsLab(t, extent).source().Join(true)
		testkit.Check(t, errors.Join(h.RemoveIfUnused(), h.CheckBase()))
	})
	t.Run("its base is closed", func(t *testing.T) {
		w := newWreck(t)
		w.restart()
		getImage(t, w.disk, volA)
		deleteImage(t, w.disk, volB)
		deleteImage(t, w.disk, volC)
		w.tidy(2)
		testkit.Check(t, closeImages(w.disk.all()))
		w.fails = func(vfstest.Op) bool { return true }
		testkit.Check(t, w.disk.histories.All()[0].RemoveIfUnused())
		w.fails = nil
	})
	t.Run("a layer arrives while its base is opened", func(t *testing.T) {
		w := newWreck(t)
		w.restart()
		w.quarantine(volA, volB, volC)
		w.restart()
		h := w.disk.histories.Layers()[volB][0].History
		for _, l := range h.Chain.Layers() {
			testkit.Check(t, l.Delete())
		}
		w.fails = func(vfstest.Op) bool {
			w.fails = nil
			h.Chain.Insert(volD, nil)
			return false
		}
		testkit.Check(t, errors.Join(h.RemoveIfUnused(), h.CheckBase()))
	})
}

func TestWhichFilesOfAChainAreLeftovers(t *testing.T) {
	leftover := map[string]bool{"900.log": true, "901.a": true, "901.b": true, "99.log": true, "902.log.copy": false, "copy.log": false, "903": false}
	for name, c := range map[string]struct {
		damaged string
		fails   func(vfstest.Op) bool
		deletes bool
	}{
		"the chain is intact":        {damaged: "nothing", deletes: true},
		"one manifest is damaged":    {damaged: "manifest.a", deletes: true},
		"both manifests are damaged": {damaged: "manifest"},
		"the checkpoint fails":       {damaged: "nothing", fails: failing("rename", "")},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWreck(t)
			logs := w.files(w.chain, ".log")
			for name := range leftover {
				testkit.Must(w.dir(w.chain).Open(name, vfs.Create))
			}
			w.garble(w.chain, c.damaged)
			w.restart()
			w.fails = c.fails
			if err := w.disk.Tidy(t.Context()); (err != nil) != (c.fails != nil) {
				t.Fatal(err)
			}
			if c.deletes && takeLogged(t, getImage(t, w.disk, volA), volD).snapshot().Layer.Number <= 901 {
				t.Error("a leftover's number can be reused")
			}
			for _, name := range slices.AppendSeq(logs, maps.Keys(leftover)) {
				if gone := !slices.Contains(w.files(w.chain, ""), name); gone != (leftover[name] && c.deletes) {
					t.Errorf("%s was deleted: %t", name, gone)
				}
			}
		})
	}
}

// The source's extents leave the disk while its snapshots need them.
func TestWhenKeptExtentsAreFreed(t *testing.T) {
	deleteSnapshots := func(ids ...block.VolumeID) func(*wreck) {
		return func(w *wreck) {
			for _, id := range ids {
				if w.disk.HasImage(id) {
					deleteImage(w.t, w.disk, id)
				}
			}
		}
	}
	snapshot := func(w *wreck) { w.restart(); takeLogged(w.t, getImage(w.t, w.disk, volA), volD) }
	for name, c := range map[string]struct {
		change func(*wreck)
		freed  bool
	}{
		"a snapshot remains":        {change: deleteSnapshots(volC)},
		"the snapshots are deleted": {deleteSnapshots(volB, volC), true},
		"the manifests are damaged": {change: func(w *wreck) { w.garble(w.chain, "manifest") }},
		"the index is unreadable": {change: func(w *wreck) {
			w.fails = func(op vfstest.Op) bool {
				return !strings.HasPrefix(op.Name, "manifest") && (failing("read", ".a")(op) || failing("read", ".b")(op))
			}
		}},
		"the chain is missing":              {change: func(w *wreck) { w.remove(w.chain) }},
		"a new chain follows a missing one": {change: func(w *wreck) { w.remove(w.chain); snapshot(w) }},
		"a new chain follows a damaged one": {change: func(w *wreck) { w.garble(w.chain, "manifest"); snapshot(w) }},
		"the chain is unlinked":             {change: (*wreck).dropLink},
		"a new chain follows that one":      {change: func(w *wreck) { w.dropLink(); snapshot(w) }},
		"its snapshots are deleted too": {func(w *wreck) {
			w.remove(w.chain)
			w.restart()
			deleteSnapshots(volB, volC)(w)
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newKeptWreck(t)
			c.change(w)
			w.restart()
			source := getImage(t, w.disk, volA)
			if w.tidy(2); source.handle.Index.Kept(0) == c.freed {
				t.Fatalf("the extent is kept: %t", c.freed)
			}
			w.fails = nil
			deleteSnapshots(volB, volC)(w)
			if w.tidy(2); source.handle.Index.Kept(0) {
				t.Fatal("the extent is kept without its snapshots")
			}
		})
	}
}
