package image

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// newKeptWreck returns an open disk whose source keeps its extents only for its snapshots.
func newKeptWreck(t *testing.T) *wreck {
	w := newWreck(t)
	w.restart()
	testkit.Check(t, getImage(t, w.disk, volA).Settle(1, nil, []block.GroupIndex{0}))
	w.restart()
	return w
}

// dropLink opens the source while its chain is away, so that the intact chain loses its base.
func (w *wreck) dropLink() {
	all, name := w.dir(snapshot.SnapshotsDir), index.ChainID{Source: volA, N: 1}.String()
	testkit.Check(w.t, errors.Join(w.disk.Close(), all.Rename(name, all, "away")))
	w.restart()
	getImage(w.t, w.disk, volA)
	testkit.Check(w.t, all.Rename("away", all, name))
	w.restart()
}

func (w *wreck) deleteSnapshots() {
	deleteImage(w.t, w.disk, volB)
	deleteImage(w.t, w.disk, volC)
}

// replaceChain leaves only a chain that has never used a base.
func (w *wreck) replaceChain() {
	w.remove(w.chain)
	w.restart()
	testkit.Must(w.disk.CreateSnapshotImage(Description{ID: volD, Size: extent}, volA, nil))
}

func TestWhenKeptExtentsAreStrays(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*wreck)
		stray  bool
	}{
		"the chain is intact":         {change: func(*wreck) {}},
		"the chain is unlinked":       {change: (*wreck).dropLink},
		"the manifests are damaged":   {change: func(w *wreck) { w.garble(w.chain, "manifest") }},
		"the chain has no layer":      {(*wreck).deleteSnapshots, true},
		"the chain never used a base": {(*wreck).replaceChain, true},
		"the chain has a retired base": {func(w *wreck) {
			testkit.Check(w.t, w.dir(device.VolumesDir).Mkdir(snapshot.RetiredPrefix+index.ChainID{Source: volA, N: 1}.String()))
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newKeptWreck(t)
			c.change(w)
			w.restart()
			if groups := getImage(t, w.disk, volA).strayGroups(); len(groups) > 0 != c.stray {
				t.Fatalf("stray extent groups: %v", groups)
			}
		})
	}
}

func TestWhenKeptExtentsOutlastAFailedSearchForLostChains(t *testing.T) {
	missing := func(w *wreck) { w.remove(w.chain) }
	unlinked := func(w *wreck) { w.dropLink(); takeLogged(w.t, getImage(w.t, w.disk, volA), volD) }
	for name, c := range map[string]struct {
		lose  func(*wreck)
		fails func(vfstest.Op) bool
		cause error
		freed bool
	}{
		"no descriptor for a snapshot": {missing, failing("open", index.FileName), block.ErrUnavailable, false},
		"no memory for a stat":         {missing, failing("stat", datafile.FileName), block.ErrUnavailable, false},
		"no descriptor for a chain":    {unlinked, failing("opendir", ".1"), block.ErrUnavailable, false},
		"all snapshots are unreadable": {missing, failing("open", index.FileName), block.ErrIO, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newKeptWreck(t)
			c.lose(w)
			w.restart()
			source := getImage(t, w.disk, volA)
			w.fails, w.cause = c.fails, c.cause
			if err := w.disk.Tidy(t.Context()); source.handle.Index.Kept(0) == c.freed {
				t.Fatalf("the extent is kept: %t, and Tidy returned %v", c.freed, err)
			}
		})
	}
}

func TestLostChainSearchOpensOnlySnapshotsWithoutAnIntactLayer(t *testing.T) {
	for missing, damaged := range map[string]int{"nothing": 0, ".log": 1} {
		w, l := newWreck(t), threeVersions(t)
		w.mem = l.mem.Crash(1) // a close would end the journal
		w.unlink(w.chain, missing)
		w.restart()
		if hasDamagedChains(t, w.disk, damaged); w.disk.place(volB).img.Load() != nil {
			t.Error("the search has opened an intact snapshot")
		}
	}
}

func TestLostChainSearchAndBases(t *testing.T) {
	unreadable := func(w *wreck) { w.fails = failing("open", datafile.FileName) }
	for name, c := range map[string]struct {
		change func(*wreck)
		lost   bool
		err    error
	}{
		"the base is unlinked":          {change: (*wreck).dropLink, lost: true},
		"the snapshots are quarantined": {change: func(w *wreck) { w.dropLink(); w.quarantine(volB, volC) }},
		"the base cannot be opened":     {change: unreadable, err: block.ErrIO},
		"an earlier search has found it": {change: func(w *wreck) {
			hasDamagedChains(w.t, w.disk, 0)
			testkit.Check(w.t, closeImages(w.disk.all()))
			unreadable(w)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newKeptWreck(t)
			c.change(w)
			if sources, err := w.disk.lostChains(); len(sources) > 0 != c.lost || !errors.Is(err, c.err) {
				t.Fatalf("the search returned %v and %v", sources, err)
			}
		})
	}
}

// The snapshot needs all of the base's first extent, except for an overwritten range at its start.
func TestWhichBlocksOfABaseAreFreed(t *testing.T) {
	const size = 2 * block.MaxFill
	stay := func(*Image) error { return nil }
	leave := func(i *Image) error { return i.Settle(1, nil, allGroups(i)) }
	retire := func(i *Image) error { return i.disk.Quarantine(volA, "test") }
	revert := func(i *Image) error {
		clone := block.Clone{Volume: volA, Size: i.Size(), Generation: 2, ExtentGroups: allGroups(i)}
		return errors.Join(retire(i), testkit.Must(i.disk.Image(volB)).StartClone(clone))
	}
	returns := func(i *Image) error {
		looks := 0
		return i.source().ReclaimIf(0, func(block.ExtentIndex) bool { looks++; return looks == 1 })
	}
	for name, c := range map[string]struct {
		change      func(*Image) error
		overwritten int
		freed       bool
	}{
		"the volume has the extent":       {stay, size, false},
		"it gets the extent meanwhile":    {returns, size, false},
		"a short range of a kept extent":  {leave, block.MaxFill - grain, false},
		"a long range of a kept extent":   {leave, block.MaxFill, true},
		"a short range of a retired base": {retire, grain, true},
		"a revert plans to reuse it":      {revert, size, false},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSumsLab(t, size)
			testkit.Check(t, do(l.Image, put(1, 0, fill('a', size))))
			snapshot, h := takeLogged(t, l.Image, volB), l.source().BaseChain()
			testkit.Check(t, do(l.Image, put(1, 0, fill('b', c.overwritten))))
			age(t, l.Image)
			testkit.Check(t, c.change(l.Image))
			h.MayReclaim.Store(true)
			testkit.Check(t, l.disk.Tidy(t.Context()))
			isAll(t, get(t, snapshot, 0, size), 'a')
			if freed := testkit.Must(datafile.IsHole(baseOf(t, h).Data.Raw, 0, int64(c.overwritten))); freed != c.freed {
				t.Fatalf("freed: %t", freed)
			}
		})
	}
}

func TestWhichBlocksOfABaseOutlastAFailedPunch(t *testing.T) {
	for _, cause := range []error{block.ErrNoSpace, block.ErrIO} {
		w := newKeptWreck(t)
		source := getImage(t, w.disk, volA)
		w.deleteSnapshots()
		w.fails, w.cause = failing("punch", datafile.FileName), cause
		want(t, w.disk.Tidy(t.Context()), cause)
		if !source.handle.Index.Kept(0) || (w.disk.Err() != nil) != errors.Is(cause, block.ErrIO) {
			t.Errorf("after %v, the extent is kept: %t, and the disk reports %v", cause, source.handle.Index.Kept(0), w.disk.Err())
		}
	}
}

func TestWhichBlocksOfABaseNeedNoSecondSweep(t *testing.T) {
	w := newKeptWreck(t)
	w.quarantine(volA)
	w.tidy(1)
	if base := baseOf(t, w.disk.histories.All()[0]); !base.Reclaimable(0) || base.Reclaimable(1) {
		t.Fatal("a sweep must visit exactly the extents that the retired base has")
	}
}

func TestWhenASourceIsRetired(t *testing.T) {
	corrupt := func(w *wreck) { w.restart(); w.garble(imagePath(volA), index.FileName) }
	noChain := func(w *wreck) { w.remove(w.chain); w.restart() }
	badChain := func(w *wreck) { w.garble(w.chain, "manifest") }
	write := func(w *wreck) { testkit.Check(w.t, do(openVerifying(w.t, w.disk, volA), put(1, 0, blocksOf("z")))) }
	replace := func(w *wreck) { w.quarantine(volA); newImage(w.t, w.disk, volA, extent) }
	secondChain := func(w *wreck) { w.dropLink(); takeLogged(w.t, getImage(w.t, w.disk, volA), volD) }
	reverse := func(w *wreck) { slices.Reverse(w.disk.histories.All()) }
	vanish := func(w *wreck) { w.remove(imagePath(volA)) }
	type steps = []func(*wreck)
	for _, c := range []struct {
		name        string
		steps       steps
		fails       func(vfstest.Op) bool
		err         error  // after ErrIO, the image must stay
		heir        uint32 // the chain that has a retired base afterwards, or 0
		quarantined bool
	}{
		{name: "it has snapshots", heir: 1},
		{name: "they are deleted", steps: steps{(*wreck).deleteSnapshots}, quarantined: true},
		{name: "it cannot be opened", fails: failing("open", datafile.FileName), err: block.ErrIO},
		{name: "the same, without a chain", steps: steps{noChain}, fails: failing("open", datafile.FileName), quarantined: true},
		{name: "it cannot be synced", steps: steps{write}, fails: failing("datasync", datafile.FileName), err: block.ErrIO},
		{name: "it cannot be renamed", fails: onlyOnce(failing("rename", "")), err: block.ErrIO},
		{name: "it has vanished", steps: steps{vanish}, err: block.ErrNotFound},
		{name: "corrupt", steps: steps{corrupt}, heir: 1},
		{name: "corrupt, without snapshots", steps: steps{(*wreck).deleteSnapshots, corrupt}, quarantined: true},
		{name: "corrupt, like its chain", steps: steps{corrupt, badChain}, quarantined: true},
		{name: "corrupt, and never a base", steps: steps{(*wreck).replaceChain, corrupt}, quarantined: true},
		{name: "corrupt, after a retired one", steps: steps{replace, corrupt}, heir: 1, quarantined: true},
		{name: "corrupt, with two chains", steps: steps{secondChain, corrupt}, heir: 2},
		{name: "the newer is listed first", steps: steps{secondChain, corrupt, reverse}, heir: 2},
		{name: "corrupt, and its chain cannot be opened", steps: steps{corrupt}, fails: failing("opendir", snapshot.SnapshotsDir), err: block.ErrIO},
		{name: "corrupt, and cannot be renamed", steps: steps{corrupt}, fails: onlyOnce(failing("rename", "")), err: block.ErrIO},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWreck(t)
			w.restart()
			for _, step := range c.steps {
				step(w)
			}
			w.fails = c.fails
			want(t, w.disk.Quarantine(volA, "test"), c.err)
			var bases []string
			if w.fails = nil; c.heir > 0 {
				bases = append(bases, snapshot.RetiredPrefix+index.ChainID{Source: volA, N: c.heir}.String())
			}
			retired, quarantined, stays := w.files(device.VolumesDir, snapshot.RetiredPrefix), w.files(device.QuarantineDir, ""), w.disk.HasImage(volA)
			if !slices.Equal(retired, bases) || len(quarantined) > 0 != c.quarantined || stays != errors.Is(c.err, block.ErrIO) {
				t.Fatalf("retired: %v, quarantined: %v, in place: %t", retired, quarantined, stays)
			}
			if !stays {
				isAll(t, get(t, newImage(t, w.disk, volA, extent), 0, grain), 0)
			}
		})
	}
}

func TestWhenASourceThatWasOpenIsRetired(t *testing.T) {
	for garbled, damaged := range map[string]int{"nothing": 0, index.FileName: 1} {
		w := newWreck(t)
		w.restart()
		getImage(t, w.disk, volA)
		testkit.Check(t, closeImages(w.disk.all()))
		w.garble(imagePath(volA), garbled)
		w.quarantine(volA)
		hasDamagedChains(t, w.disk, damaged)
		if w.deleteSnapshots(); len(w.files(device.VolumesDir, "")) > 0 {
			t.Errorf("with %s damaged, %v remain", garbled, w.files(device.VolumesDir, ""))
		}
	}
}
