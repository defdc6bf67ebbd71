package image

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const logPage = 2 * grain

// recycledLog has data in all of volA, and the snapshot volB.
func recycledLog(t *testing.T, size int64) *kin {
	k := newKin(t, false, size)
	k.write(volA, 0, size)
	k.snapshot(volB)
	return k
}

// appendPages overwrites a range of volA page by page.
func (k *kin) appendPages(off, end int64) {
	for ; off < end; off += logPage {
		k.write(volA, off, logPage)
	}
}

func TestBaseSavesAheadOfALog(t *testing.T) {
	for _, extents := range []int64{2, 20} {
		k, syncs := recycledLog(t, extents*extent), int64(0)
		k.hook = func(op vfstest.Op) error {
			if op.Kind == "datasync" && strings.HasSuffix(op.Name, ".log") {
				syncs++
			}
			return nil
		}
		// The lab's extents are shorter than a MiB, and the first save in each loads its bitmap.
		if k.appendPages(0, extents*extent); syncs > 11+extents {
			t.Errorf("%d extents took %d syncs of the snapshot's log", extents, syncs)
		}
		k.check(volA, volB)
	}
}

func TestBaseSavesAheadAcrossPowerCuts(t *testing.T) {
	k := recycledLog(t, extent)
	k.appendPages(0, 7*logPage)
	k.cutPower(func() { k.appendPages(7*logPage, 10*logPage) }, func(after *kin, _ bool) {
		after.check(volB)
		after.write(volA, 0, extent)
		after.check(volA, volB)
	})
	if k.image(volA).source().MustSave(10*logPage, logPage) {
		t.Fatal("nothing was saved ahead")
	}
}

func TestBaseSavesAheadWithoutSharingABadBlock(t *testing.T) {
	const bad = 9 * logPage
	k := recycledLog(t, extent)
	tamper(t, k.image(volA), bad, blocksOf("x"))
	k.appendPages(0, bad)
	testkit.Check(t, do(k.image(volA), put(1, bad, k.content[volA][bad:][:grain]))) // the repair
	k.check(volA, volB)
}

func TestDiffOmitsWhatWasSavedAheadInVain(t *testing.T) {
	const start, end = 3 * logPage, 13 * logPage
	k := recycledLog(t, extent)
	if k.appendPages(start, end); k.image(volA).source().MustSave(end, logPage) {
		t.Fatal("nothing was saved ahead")
	}
	k.snapshot(volC)
	for range 2 { // with the newer content in the base, and then in a log
		m := testkit.Must(block.NewChangeMap(0, extent))
		testkit.Check(t, k.image(volC).Diff(t.Context(), k.image(volB), m))
		expected := []block.ChangedRange{{Offset: start, Length: end - start, Change: block.Changed}}
		if found := slices.Collect(m.Ranges()); !slices.Equal(found, expected) {
			t.Fatalf("got %v, want %v", found, expected)
		}
		k.write(volA, 0, extent)
	}
}

func TestPostedWritesAreReadDuringTheSaveBeforeThem(t *testing.T) {
	for _, count := range []int64{2, 20} {
		l, old := newPostLab(t), fill('a', extent)
		testkit.Check(t, do(l.Image, put(1, 0, old)))
		snapshot := takeLogged(t, l.Image, volB)
		testkit.Check(t, l.await(l.post(0, "b"))) // starts the log
		var late []awaited
		syncs := 0
		l.onLogSync = func() {
			if syncs++; syncs > 1 {
				return
			}
			for n := range count {
				late = append(late, l.post(2+2*n, "d"))
			}
			l.runCollector()
			l.ops = nil
		}
		testkit.Check(t, l.await(l.post(1, "c")))
		for _, done := range late {
			testkit.Check(t, l.await(done))
		}
		reads := slices.ContainsFunc(l.ops, func(op vfstest.Op) bool { return op.Kind == "read" && op.Name == datafile.FileName })
		if reads || syncs != 2 || !bytes.Equal(get(t, snapshot, 0, extent), old) {
			t.Errorf("%d late writes: %d syncs, and reads after the first: %v", count, syncs, reads)
		}
	}
}

// runCollector runs the task that a write has started during the saver's.
func (l *postLab) runCollector() {
	collector := l.tasks[1]
	l.tasks = l.tasks[:1]
	collector()
}

// saves reports whether the running save of block 3 counts as the saver. It posts another write of
// "e" to that block, whose collector must then return instead of waiting for the chain.
func (l *postLab) saves() (running bool, probe awaited) {
	probe = l.post(3, "e")
	return device.CallWithin(10*time.Second, l.runCollector, func() {}), probe
}

func TestPostedWritesDelayNoLaterSave(t *testing.T) {
	queue, onRead := vfstest.NewQueue(1), func() {}
	l := newPostLabWith(t, func(fs vfs.FS, hook vfstest.Hook) vfs.FS {
		return queue.Inject(fs, func(op vfstest.Op) error {
			if op.Kind == "read" && op.Name == datafile.FileName {
				onRead()
			}
			return hook(op)
		})
	})
	takeLogged(t, l.Image, volB)
	testkit.Check(t, l.await(l.post(0, "b"))) // a lone write needs no completion event
	var late []awaited
	var inFlight []int // at each sync
	l.onLogSync = func() {
		if inFlight = append(inFlight, len(queue.InFlight())); len(inFlight) > 1 {
			if saving, _ := l.saves(); !saving {
				t.Error("a second saver could start")
			}
			return
		}
		late = append(late, l.post(2, "d"))
		onRead = func() {
			onRead = func() {}
			if late = append(late, l.post(3, "e")); len(l.tasks) > 1 {
				t.Error("a second collector has started")
			}
		}
		l.runCollector()
	}
	first := l.post(1, "c")
	l.tasks[0]()
	queue.Complete(queue.InFlight()...)
	if !slices.Equal(inFlight, []int{0, 1}) {
		t.Fatalf("the syncs ran beside %v transfers", inFlight)
	}
	for _, done := range append(late, first) {
		testkit.Check(t, <-done)
	}
	hasBlocks(t, l.Image, "bcde")
}

func TestDiffOmitsAnUnusedSaveBetweenTwoChanges(t *testing.T) {
	const mib, end = 1 << 20, 20 * logPage
	k := recycledLog(t, 2*mib)
	k.appendPages(0, end)
	next := int64(end)
	for !k.image(volA).source().MustSave(next, grain) {
		next += grain
	}
	k.write(volA, next, 2*mib-next)
	k.snapshot(volC)
	m := testkit.Must(block.NewChangeMap(0, 2*mib))
	testkit.Check(t, k.image(volC).Diff(t.Context(), k.image(volB), m))
	expected := []block.ChangedRange{{Length: end, Change: block.Changed}, {Offset: next, Length: 2*mib - next, Change: block.Changed}}
	if found := slices.Collect(m.Ranges()); !slices.Equal(found, expected) {
		t.Fatalf("got %v, want %v", found, expected)
	}
}
