package replica

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

func snapshot(c *Copy, id byte, g block.Generation) block.Cut {
	return block.Cut{Volume: block.VolumeID{UUID: block.UUID{0xcc, id}}, Name: "snap", Size: c.desc.Size, Generation: g, Runs: []block.RunIndex{0}}
}

// Only the most recently sealed Replica can start and finish a clone, and a new seal aborts it.
func TestCut(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	one, two := snapshot(first, 1, 1), snapshot(first, 2, 1)
	n.must(first.Cut(ctx, 4, one))
	n.must(write(first, 4, 2, 'b'))
	n.must(first.FinishCut(ctx, 4, one.Volume))
	n.must(first.FinishCut(ctx, 4, one.Volume))

	n.must(first.Cut(ctx, 4, two))
	second, _ := n.copyOf(s, first, 4, 0)
	for name, err := range map[string]error{
		"cut": first.Cut(ctx, 4, two), "finish": first.FinishCut(ctx, 4, two.Volume),
	} {
		if !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("%s by an older seal: %v", name, err)
		}
	}
	if err := second.FinishCut(ctx, 4, two.Volume); !errors.Is(err, block.ErrStale) {
		t.Errorf("a cut of before the seal: %v", err)
	}
	n.must(second.Cut(ctx, 4, two))
	first.EndCut(4, two.Volume) // comes late
	n.must(write(second, 4, 3, 'c'))
	n.must(second.FinishCut(ctx, 4, two.Volume))
	n.must(second.Cut(ctx, 4, snapshot(first, 3, 1)))
	second.EndCut(4, snapshot(first, 3, 1).Volume)
	if err := second.FinishCut(ctx, 4, snapshot(first, 3, 1).Volume); !errors.Is(err, block.ErrStale) {
		t.Errorf("a cut that was given up: %v", err)
	}
	for id, want := range map[block.VolumeID]byte{one.Volume: 'a', two.Volume: 'b'} {
		c := n.copy(s, image.Description{ID: id, Name: "snap", Size: one.Size}, 0)
		sealed, err := c.Seal(ctx, block.Seal{Generation: 2, Admitted: 1, Size: one.Size, Born: one.Runs})
		n.must(err)
		if sealed.Generation != 1 || sealed.Unflushed || len(sealed.Lost)+len(sealed.Unsettled) > 0 {
			t.Errorf("sealed as %+v", sealed)
		}
		if got := read(t, c, 2); got != want {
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
	c := n.sealed(s, volume(), 4)
	n.must(write(c, 4, 1, 'a'))
	cut := snapshot(c, 1, 1)
	n.must(c.Cut(ctx, 4, cut))
	n.must(c.FinishCut(ctx, 4, cut.Volume))
	n.must(s.CheckUnwritten(cut.Volume, nil))
	left := n.copy(s, image.Description{ID: cut.Volume, Name: "snap", Size: cut.Size}, 0)
	left = n.unsettled(s, left, block.Seal{Generation: 3, Admitted: 2}, 0)
	n.must(left.Settle(ctx, 3, []block.RunIndex{0}, nil))
	if err := s.CheckUnwritten(cut.Volume, nil); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("after it was used: %v", err)
	}
	n.must(s.Close())
}

// FinishCut stalls just after the fence, while the next primary seals the replica and starts its
// own attempt. The stalled call must not finish that attempt, whose TakeCut is not committed.
func TestLateFinishCut(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	n.must(first.Cut(ctx, 4, snapshot(first, 1, 1)))
	late := first.ticket.Load().img.Finish(snapshot(first, 1, 1).Volume)

	second, _ := n.copyOf(s, first, 5, 0)
	n.must(second.Cut(ctx, 5, snapshot(first, 1, 2))) // and its primary dies here: generation 2 is used again by the next
	if late(ctx) == nil {
		t.Error("it is finished though it was given up")
	}

	third, _ := n.copyOf(s, first, 6, 0)
	n.must(write(third, 6, 1, 'b'))
	// This disk takes no part in the next attempt, so the new volume records its replica as
	// out, admitted in 2.
	left := n.copy(s, image.Description{ID: snapshot(first, 1, 2).Volume, Name: "snap", Size: first.desc.Size}, 0)
	sealed, err := left.Seal(ctx, block.Seal{Generation: 3, Admitted: 2, Size: first.desc.Size, Born: []block.RunIndex{0}})
	n.must(err)
	if sealed.Generation >= 2 {
		t.Errorf("what is left of the attempt before counts as generation %d: it joins by marks only, and has %q where the volume has 'b'", sealed.Generation, read(t, left, 3))
	}
	n.must(s.Close())
}

// The files of an aborted clone stay until the task passed to Config.Go has run.
func TestAbortedCutIsRemovedByATask(t *testing.T) {
	for name, abort := range map[string]func(*node, *Copy, block.VolumeID){
		"end":  func(_ *node, c *Copy, clone block.VolumeID) { c.EndCut(4, clone) },
		"seal": func(n *node, c *Copy, _ block.VolumeID) { n.copyOf(c.store, c, 4, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t, "/a")
			var tasks []func()
			n.cfg.Go = func(task func()) { tasks = append(tasks, task) }
			s := n.open()
			c := n.sealed(s, volume(), 4)
			cut := snapshot(c, 1, 1)
			n.must(c.Cut(t.Context(), 4, cut))
			dir, err := n.mem.OpenDir("/a/volumes")
			n.must(err)
			defer dir.Close()

			tasks = nil
			abort(n, c, cut.Volume)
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
