package vfs_test

import (
	"bytes"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const queuedSize = 4 * vfs.DirectAlign

// queuedWrite is a write of ones that has been submitted and not completed.
type queuedWrite struct {
	mem   *vfstest.Mem
	queue *vfstest.Queue
	rules vfstest.Rules
	file  vfs.File
	done  told
}

func newQueuedWrite(t *testing.T, seed uint64) *queuedWrite {
	w := &queuedWrite{mem: vfstest.NewMem(), queue: vfstest.NewQueue(seed), done: make(told, 1)}
	dir := openDir(t, w.queue.Inject(w.mem, w.rules.Hook), "/")
	w.file = openFile(t, dir, "f", vfs.Create|vfs.Direct)
	testkit.Check(t, dir.Sync())
	p := vfs.AlignedBuffer(queuedSize)
	copy(p, bytes.Repeat([]byte{1}, queuedSize))
	if !w.file.PostWrite(p, 0, w.done) || len(w.queue.InFlight()) > 0 {
		t.Fatal("the write was declined, or started before Submit")
	}
	w.file.Submit(false)
	return w
}

func (w *queuedWrite) complete() error {
	w.queue.Complete(w.queue.InFlight()...)
	return <-w.done
}

// survivors returns the number of written bytes that a power cut leaves.
func (w *queuedWrite) survivors(t *testing.T, seed uint64) int {
	p := make([]byte, queuedSize)
	n, _ := openFile(t, openDir(t, w.mem.Crash(seed), "/"), "f", 0).ReadAt(p, 0)
	return bytes.Count(p[:n], []byte{1})
}

func TestSyncCoversOnlyCompletedWrites(t *testing.T) {
	w := newQueuedWrite(t, 1)
	testkit.Check(t, w.file.Sync())
	testkit.Check(t, w.complete())
	before := w.survivors(t, 0)
	testkit.Check(t, w.file.Sync())
	if after := w.survivors(t, 0); before != 0 || after != queuedSize {
		t.Fatalf("%d bytes are durable after an early sync, and %d after a late one", before, after)
	}
}

func TestQueuedWriteIsPartlyApplied(t *testing.T) {
	for name, interrupt := range map[string]func(*queuedWrite){
		"in flight": func(w *queuedWrite) { w.queue.Advance() },
		"failed by seed": func(w *queuedWrite) {
			w.queue.FailOneIn = 1
			want(t, w.complete(), vfs.ErrWouldBlock)
		},
		"failed by a rule": func(w *queuedWrite) {
			testkit.Check(t, w.rules.Add("write f * enospc short=8192"))
			want(t, w.complete(), vfs.ErrWouldBlock)
		},
	} {
		run := func() (applied []int) {
			for seed := range uint64(30) {
				w := newQueuedWrite(t, seed)
				interrupt(w)
				applied = append(applied, w.survivors(t, 1))
			}
			return applied
		}
		if first, second := run(), run(); !slices.Contains(first, queuedSize/2) || !slices.Equal(first, second) {
			t.Errorf("%s: the seeds applied %v bytes, and then %v", name, first, second)
		}
	}
}
