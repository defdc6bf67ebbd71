package image

import (
	"bytes"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// heldCall makes one file operation wait.
type heldCall struct {
	armed   atomic.Bool
	release chan struct{}
}

// during runs call on a goroutine, and returns when it waits at the held operation.
func (h *heldCall) during(call func() error) <-chan error {
	done := make(chan error, 1)
	h.release = make(chan struct{})
	h.armed.Store(true)
	go func() { done <- call() }()
	synctest.Wait()
	return done
}

func (h *heldCall) pass() {
	if h.armed.Swap(false) {
		<-h.release
	}
}

// A source becomes a base while Quarantine waits for its running operations, and a snapshot then
// relies on its blocks.
func TestQuarantineKeepsABaseThatJoinsMeanwhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sync, read heldCall
		m := labFS(t)
		d := openDisk(t, vfstest.Inject(m, func(op vfstest.Op) error {
			switch {
			case op.Kind == "datasync" && op.Name == "head.idx":
				sync.pass()
			case op.Kind == "read" && op.Name == "head.img":
				read.pass()
			}
			return nil
		}))
		data, origin := fill('a', extent), summedImage(t, d, volE, extent)
		testkit.Check(t, do(origin, put(1, 0, data)))
		testkit.Check(t, origin.StartClone(block.Clone{Volume: volA, Size: extent, Generation: 1, ExtentGroups: allGroups(origin), Identical: true}))
		testkit.Check(t, origin.FinishClone(t.Context(), volA))
		source := getImage(t, d, volA)
		// The source was never sealed, so the snapshot gets a vacant chain.
		testkit.Must(d.CreateSnapshotImage(Description{ID: volB, Size: extent}, volA, nil))

		slowRead := read.during(func() error { return source.ReadAt(make([]byte, 4096), 0) })
		joined, quarantined := sync.during(func() error { return source.Seal(2, 0) }), make(chan error, 1)
		go func() { quarantined <- d.Quarantine(volA, "deleted") }()
		for source.ReadAt(nil, 0) == nil { // until the close waits at the gate
			runtime.Gosched()
		}
		close(sync.release)
		testkit.Check(t, <-joined)
		snap := summedImage(t, d, volB, extent)
		testkit.Must(snap.Fill(fillOf(0, data), nil))
		testkit.Check(t, snap.Sync())
		close(read.release)
		testkit.Check(t, <-slowRead)
		testkit.Check(t, <-quarantined)
		testkit.Check(t, d.Close())

		p := make([]byte, len(data))
		if err := getImage(t, openDisk(t, m), volB).ReadAt(p, 0); err != nil || !bytes.Equal(p, data) {
			t.Errorf("the snapshot has lost synced data: %v", err)
		}
	})
}

// The same for a source that has no chain at all when Quarantine begins: its first snapshot arrives.
func TestQuarantineKeepsABaseWhoseChainBeginsMeanwhile(t *testing.T) {
	d := openDisk(t, labFS(t))
	source, desc := summedImage(t, d, volA, extent), Description{ID: volB, Size: extent}
	testkit.Check(t, source.handle.Enter()) // as liveHistory does
	quarantined := make(chan error, 1)
	go func() { quarantined <- d.Quarantine(volA, "deleted") }()
	for source.ReadAt(nil, 0) == nil { // until the close waits at the gate
		runtime.Gosched()
	}
	live := func() (*snapshot.History, error) {
		err := source.content.JoinDurably(true)
		return source.content.BaseChain(), err
	}
	testkit.Must(d.create(desc, func() error {
		return d.histories.Insert(volA, volB, nil, live, func(place index.Link) error { return createImage(d, desc, place) })
	}))
	source.handle.Leave()
	testkit.Check(t, <-quarantined)
	if moved := testkit.Must(d.device.Quarantined(volA.String())); len(moved) > 0 {
		t.Errorf("the base was moved to the quarantine: %v", moved)
	}
}
