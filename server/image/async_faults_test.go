package image

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// postLab is a direct image with "aaaa", whose test runs the background tasks itself.
type postLab struct {
	*Image
	t         *testing.T
	rules     vfstest.Rules
	tasks     []func()
	ops       []vfstest.Op
	onLogSync func()
}

func newPostLab(t *testing.T) *postLab { return newPostLabWith(t, vfstest.Inject) }

func newPostLabWith(t *testing.T, inject func(vfs.FS, vfstest.Hook) vfs.FS) *postLab {
	l, config := &postLab{t: t, onLogSync: func() {}}, labConfig()
	config.Mode, config.Hooks = Direct, &Hooks{Go: func(task func()) { l.tasks = append(l.tasks, task) }}
	d := testkit.Must(Open(inject(labFS(t), func(op vfstest.Op) error {
		if l.ops = append(l.ops, op); len(l.ops) == maxOperations {
			t.Fatalf("the write is still running after %d file operations", maxOperations)
		}
		if op.Kind == "datasync" && strings.HasSuffix(op.Name, ".log") {
			l.onLogSync()
		}
		return l.rules.Hook(op)
	}), config))
	l.Image = summedImage(t, d, volA, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("aaaa"))))
	return l
}

func (l *postLab) post(n int64, letters string) awaited {
	w, done := put(2, n*grain, aligned(blocksOf(letters))), make(awaited, 1)
	if testkit.Check(l.t, l.Reserve(w)); !l.Image.post(w, done) {
		l.t.Fatal("the write was not posted")
	}
	l.Submit(false)
	return done
}

// await runs all tasks, and returns a write's result.
func (l *postLab) await(done awaited) error {
	for n := 0; n < len(l.tasks); n++ {
		l.tasks[n]()
	}
	if l.tasks = nil; len(done) == 0 {
		l.t.Fatal("the write was never completed")
	}
	return <-done
}

func TestPostedWriteReportsALastingFault(t *testing.T) {
	for rule, expected := range map[string]error{
		"write head.img #1 eio short=4096":   nil,
		"write head.img * eio":               block.ErrIO,
		"write head.img * enospc short=4096": block.ErrNoSpace,
		"write *.log #1 enospc":              nil,
		"write *.log * enospc":               block.ErrNoSpace,
		"write *.log * eio":                  block.ErrIO,
		"datasync *.log #1 eio":              block.ErrIO,
	} {
		t.Run(rule, func(t *testing.T) {
			l := newPostLab(t)
			takeLogged(t, l.Image, volB)
			testkit.Check(t, l.rules.Add(rule))
			if want(t, l.await(l.post(0, "bb")), expected); expected == nil {
				hasBlocks(t, l.Image, "bbaa")
			}
			l.rules.Clear()
			_ = l.disk.Close() // fails if the instance has ended
			hasBlocks(t, openVerifying(t, openDisk(t, l.disk.fs), volB), "aaaa")
		})
	}
}

func TestPostedWritesShareOneSavingTask(t *testing.T) {
	l := newPostLab(t)
	snapshot := takeLogged(t, l.Image, volB)
	if l.Submit(false); len(l.tasks) > 0 {
		t.Fatal("a task was started without a write")
	}
	first, second := l.post(0, "b"), l.post(1, "c")
	var late awaited
	l.onLogSync = func() {
		if late == nil {
			late = l.post(2, "d")
		}
		if len(l.tasks) > 2 { // the saver, and the collector of the late write
			t.Errorf("%d tasks run", len(l.tasks))
		}
	}
	testkit.Check(t, l.await(first))
	for _, done := range []awaited{second, late, l.post(3, "e")} {
		testkit.Check(t, l.await(done))
	}
	posted := 0
	for _, op := range l.ops {
		if isPostedWrite(op) {
			posted++
		}
	}
	if posted != 4 {
		t.Errorf("%d of 4 writes stayed asynchronous", posted)
	}
	hasBlocks(t, l.Image, "bcde")
	hasBlocks(t, snapshot, "aaaa")
}

func TestPostedWriteFallsBackAfterItsSave(t *testing.T) {
	l := newPostLab(t)
	takeLogged(t, l.Image, volB)
	done := l.post(0, "b")
	testkit.Check(t, l.ClearDirtyBits(1, true)) // setting them again needs a sync
	testkit.Check(t, l.await(done))
	hasBlocks(t, l.Image, "baaa")
}
