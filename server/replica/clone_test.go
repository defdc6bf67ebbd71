package replica

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

func snapshot(rep *Replica, id byte, g block.Generation) block.Clone {
	return block.Clone{Volume: block.VolumeID{UUID: block.UUID{0xcc, id}}, Name: "snap", Size: rep.desc.Size, Generation: g, ExtentGroups: []block.GroupIndex{0}}
}

// Only the most recently sealed Replica can start and finish a clone, and a new seal aborts it.
func TestCut(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	one, two := snapshot(first, 1, 1), snapshot(first, 2, 1)
	n.must(first.StartClone(ctx, 4, one))
	n.must(write(first, 4, 2, 'b'))
	n.must(first.FinishClone(ctx, 4, one.Volume))
	n.must(first.FinishClone(ctx, 4, one.Volume))

	n.must(first.StartClone(ctx, 4, two))
	second, _ := n.replicaOf(s, first, 4, 0)
	for name, err := range map[string]error{
		"cut": first.StartClone(ctx, 4, two), "finish": first.FinishClone(ctx, 4, two.Volume),
	} {
		if !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("%s by an older seal: %v", name, err)
		}
	}
	if err := second.FinishClone(ctx, 4, two.Volume); !errors.Is(err, block.ErrStale) {
		t.Errorf("a cut of before the seal: %v", err)
	}
	n.must(second.StartClone(ctx, 4, two))
	first.AbortClone(4, two.Volume) // comes late
	n.must(write(second, 4, 3, 'c'))
	n.must(second.FinishClone(ctx, 4, two.Volume))
	n.must(second.StartClone(ctx, 4, snapshot(first, 3, 1)))
	second.AbortClone(4, snapshot(first, 3, 1).Volume)
	if err := second.FinishClone(ctx, 4, snapshot(first, 3, 1).Volume); !errors.Is(err, block.ErrStale) {
		t.Errorf("a cut that was given up: %v", err)
	}
	for id, want := range map[block.VolumeID]byte{one.Volume: 'a', two.Volume: 'b'} {
		rep := n.replica(s, image.Description{ID: id, Name: "snap", Size: one.Size}, 0)
		sealed, err := rep.Seal(ctx, block.Seal{Generation: 2, Admitted: 1, Size: one.Size, Allocated: one.ExtentGroups})
		n.must(err)
		if sealed.Generation != 1 || sealed.Unflushed || len(sealed.Lost)+len(sealed.Unsettled) > 0 {
			t.Errorf("sealed as %+v", sealed)
		}
		if got := read(t, rep, 2); got != want {
			t.Errorf("it has %q, not %q", got, want)
		}
	}
	n.must(s.Close())
}

// An earlier attempt may have left a clone on a disk that has no replica record. That indicates a
// lost map only if the clone was used.
func TestCutOfAnEarlierAttempt(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	rep := n.sealed(s, volume(), 4)
	n.must(write(rep, 4, 1, 'a'))
	clone := snapshot(rep, 1, 1)
	n.must(rep.StartClone(ctx, 4, clone))
	n.must(rep.FinishClone(ctx, 4, clone.Volume))
	n.must(s.CheckUnwritten(clone.Volume, nil))
	left := n.replica(s, image.Description{ID: clone.Volume, Name: "snap", Size: clone.Size}, 0)
	left = n.unsettled(s, left, block.Seal{Generation: 3, Admitted: 2}, 0)
	n.must(left.Settle(ctx, 3, []block.GroupIndex{0}, nil))
	if err := s.CheckUnwritten(clone.Volume, nil); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("after it was used: %v", err)
	}
	n.must(s.Close())
}

// FinishClone stalls just after the fence, while the next primary seals the replica and starts its
// own attempt. The stalled call must not finish that attempt, whose TakeClone is not committed.
func TestLateFinishClone(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	n.must(first.StartClone(ctx, 4, snapshot(first, 1, 1)))
	late := first.ticket.Load().img.Finish(snapshot(first, 1, 1).Volume)

	second, _ := n.replicaOf(s, first, 5, 0)
	// The primary dies after this call, and the next one uses generation 2 again.
	n.must(second.StartClone(ctx, 5, snapshot(first, 1, 2)))
	if late(ctx) == nil {
		t.Error("it is finished though it was given up")
	}

	third, _ := n.replicaOf(s, first, 6, 0)
	n.must(write(third, 6, 1, 'b'))
	// This disk takes no part in the next attempt, so the new volume records its replica as
	// out, admitted in 2.
	left := n.replica(s, image.Description{ID: snapshot(first, 1, 2).Volume, Name: "snap", Size: first.desc.Size}, 0)
	sealed, err := left.Seal(ctx, block.Seal{Generation: 3, Admitted: 2, Size: first.desc.Size, Allocated: []block.GroupIndex{0}})
	n.must(err)
	if sealed.Generation >= 2 {
		t.Errorf("what is left of the attempt before counts as generation %d: it joins by marks only, and has %q where the volume has 'b'", sealed.Generation, read(t, left, 3))
	}
	n.must(s.Close())
}

// The files of an aborted clone stay until the task passed to Config.Go has run.
func TestAbortedCutIsRemovedByATask(t *testing.T) {
	for name, abort := range map[string]func(*node, *Replica, block.VolumeID){
		"end":  func(_ *node, rep *Replica, clone block.VolumeID) { rep.AbortClone(4, clone) },
		"seal": func(n *node, rep *Replica, _ block.VolumeID) { n.replicaOf(rep.store, rep, 4, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t, "/a")
			var tasks []func()
			n.cfg.Go = func(task func()) { tasks = append(tasks, task) }
			s := n.open()
			rep := n.sealed(s, volume(), 4)
			clone := snapshot(rep, 1, 1)
			n.must(rep.StartClone(t.Context(), 4, clone))
			dir, err := n.mem.OpenDir("/a/volumes")
			n.must(err)
			defer dir.Close()

			tasks = nil
			abort(n, rep, clone.Volume)
			before, err := dir.ReadDir()
			n.must(err)
			for _, task := range tasks {
				task()
			}
			after, err := dir.ReadDir()
			n.must(err)
			if len(tasks) != 1 || len(before) != 2 || len(after) != 1 {
				t.Errorf("%d tasks changed the images from %v to %v", len(tasks), before, after)
			}
			n.must(s.Close())
		})
	}
}
