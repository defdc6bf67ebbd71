package replica

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// onlinePaths opens the store, and returns the paths of its disks. None may have failed.
func (n *node) onlinePaths() string {
	n.t.Helper()
	s := n.open()
	var paths []string
	for _, r := range s.Reports() {
		if paths = append(paths, r.Path); !r.Online {
			n.t.Errorf("%s: %s", r.Path, r.Problem)
		}
	}
	n.must(s.Close())
	return strings.Join(paths, " ")
}

// replace adds /b and removes the disk at /a.
func replace(ctx context.Context, s *Store) error {
	if _, err := s.Prepare("/b"); err != nil {
		return err
	}
	if _, err := s.Add("/b"); err != nil {
		return err
	}
	if old := s.Reports()[0]; old.Path == "/a" {
		return errors.Join(s.Remove(old.ID), s.AwaitClosed(ctx, old.ID))
	}
	return nil
}

func TestReplacementSurvivesAPowerCutAtEveryStep(t *testing.T) {
	for step, done := int64(1), false; !done; step++ {
		n := newNode(t, "/a")
		n.must(n.mem.MkdirAll("/b"))
		var left atomic.Int64
		var after *vfstest.Mem
		n.cfg.FS = vfstest.Inject(n.mem, func(vfstest.Op) error {
			if left.Add(-1) == 0 {
				after = n.mem.Crash(uint64(step))
			}
			return nil
		})
		s := n.open()
		left.Store(step)
		n.must(replace(t.Context(), s))
		if done = after == nil; done {
			after = n.mem.Crash(uint64(step))
		}
		n.cfg.FS = after
		if got := n.onlinePaths(); got == "" || done && got != "/b" {
			t.Fatalf("after a power cut at step %d the disks are %q", step, got)
		}
		s = n.open()
		n.must(errors.Join(replace(t.Context(), s), s.Close()))
		if got := n.onlinePaths(); got != "/b" {
			t.Fatalf("after resuming from step %d the disks are %q", step, got)
		}
	}
}

func TestARemovedDiskRefusesIOAndCanReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s, v := n.open(), volume()
		defer n.run(s)()
		rep, before := n.sealed(s, v, 1), s.Reports()[0]
		n.must(write(rep, 1, 1, 'x'))
		n.must(errors.Join(s.Remove(before.ID), s.AwaitClosed(t.Context(), before.ID)))
		_, err := s.Add("/a")
		n.must(err)
		if write(rep, 1, 2, 'y') == nil {
			t.Error("a handle from before the removal can write")
		}
		if now := s.Reports()[0]; now.ID != before.ID || now.Incarnation == before.Incarnation {
			t.Errorf("the disk was %+v, and is %+v", before, now)
		}
		time.Sleep(time.Minute)
		if s.Reports()[0].Used[v.ID] == 0 {
			t.Error("the image was deleted, or the added disk is not monitored")
		}
	})
}

func TestAHangingDiskDoesNotBlockItsReplacement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, answers := newNode(t, "/a"), make(chan struct{})
		var hangs atomic.Bool
		n.must(n.mem.MkdirAll("/b"))
		n.cfg.FS = vfstest.Inject(n.mem, func(vfstest.Op) error {
			if hangs.Swap(false) {
				<-answers
			}
			return nil
		})
		s := n.open()
		defer n.run(s)()
		synctest.Wait()
		hangs.Store(true)
		time.Sleep(time.Second)
		id := s.Reports()[0].ID
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := replace(ctx, s); !errors.Is(err, context.DeadlineExceeded) || s.Reports()[0].Path != "/b" {
			t.Errorf("%v, with disks %+v", err, s.Reports())
		}
		close(answers)
		n.must(s.AwaitClosed(t.Context(), id))
	})
}

func TestCrossingAThresholdIsSignalledWithFreshFigures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, signals := newNode(t, "/a"), make(chan Report, 10)
		n.mem.SetCapacity(10 << 20)
		var s *Store
		n.cfg.HighWater, n.cfg.Filled = 0.9, func() { signals <- s.Reports()[0] }
		s = n.open()
		defer n.run(s)()
		dir, err := n.mem.OpenDir("/state")
		n.must(err)
		for _, step := range []struct {
			free    int64 // per mille
			signals int
		}{{500, 0}, {80, 1}, {50, 0}, {5, 1}} {
			r := s.Reports()[0]
			n.must(vfs.Replace(dir, fmt.Sprint(step.free), make([]byte, r.Available-r.Capacity*step.free/1000)))
			time.Sleep(starvedEvery)
			synctest.Wait()
			if len(signals) != step.signals || step.signals > 0 && (<-signals).Available == r.Available {
				t.Fatalf("wrong signals with %d‰ free", step.free)
			}
		}
	})
}

const releasedKnown = `{"/a":"3f2a9c1e-0000-4000-8000-000000000001"}`

func TestTheReleasedFormatOfKnownDisksIsKept(t *testing.T) {
	known, err := parseKnown([]byte("\uFEFF" + releasedKnown + "\r\n"))
	if b, _ := json.Marshal(known); err != nil || string(b) != releasedKnown {
		t.Errorf("%s, %v", b, err)
	}
}

func FuzzKnownDisks(f *testing.F) {
	for _, seed := range []string{releasedKnown, strings.Replace(releasedKnown, `1"`, `1 added"`, 1), "null"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		known, err := parseKnown(b)
		if err != nil {
			return
		}
		b, _ = json.Marshal(known)
		if again, err := parseKnown(b); err != nil || !maps.Equal(known, again) {
			t.Errorf("%v became %v: %v", known, again, err)
		}
	})
}
