package replica

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

// unsettled seals c anew and checks which runs it wants to be settled.
func (n *node) unsettled(s *Store, c *Copy, by block.Seal, want ...block.RunIndex) *Copy {
	n.t.Helper()
	other, err := s.Copy(c.desc, c.Disk())
	n.must(err)
	by.Size = c.desc.Size
	sealed, err := other.Seal(n.t.Context(), by)
	n.must(err)
	if !slices.Equal(sealed.Unsettled, want) {
		n.t.Errorf("sealed by %+v: unsettled %v, want %v", by, sealed.Unsettled, want)
	}
	return other
}

// H50, H70: what was on the move when its primary died is told by the next seal, and is no alarm; nor is a run that left
// while the disk was away. What is born later than that is.
func TestH70MovedRunsAreNoAlarm(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	put := func(c *Copy, g block.Generation, run int64) {
		t.Helper()
		io := &block.IO{Generation: g, Sequence: 1, Op: block.OpWrite, Offset: run * 16 * extent, Length: 4096, Data: make([]byte, 4096)}
		n.must(c.Reserve(io))
		n.must(c.Write(io))
	}
	c := n.sealed(s, volume(), 1)
	put(c, 1, 0)
	n.must(c.Arrive(ctx, 1, []block.RunIndex{1}))
	put(c, 1, 1)
	c = n.unsettled(s, c, block.Seal{Generation: 2, Born: []block.RunIndex{0}}, 1)
	c = n.unsettled(s, c, block.Seal{Generation: 3, Born: []block.RunIndex{0, 1}}, 1) // the move was committed
	n.must(c.Settle(ctx, 3, []block.RunIndex{1}, nil))
	n.must(c.Birth(ctx, 3, []block.RunIndex{2}))
	put(c, 3, 2)

	c = n.unsettled(s, c, block.Seal{Generation: 4, Born: []block.RunIndex{1, 2}, Moved: 1}, 0)
	other, err := s.Copy(c.desc, c.Disk())
	n.must(err)
	if _, err := other.Seal(ctx, block.Seal{Generation: 5, Size: c.desc.Size, Born: []block.RunIndex{1}, Moved: 2}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("run 2 was born after what was moved away: %v", err)
	}
	c = n.unsettled(s, c, block.Seal{Generation: 5, Born: []block.RunIndex{1, 2}, Moved: 1}, 0)
	n.must(c.Settle(ctx, 5, nil, []block.RunIndex{0}))
	n.unsettled(s, c, block.Seal{Generation: 6, Born: []block.RunIndex{1, 2}})
	n.must(s.Close())
}

// H53: a disk that was put back from the past may have runs that were moved away since, and that it had forgotten.
func TestH53MovedRunsFromThePast(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	c := n.sealed(s, volume(), 2)
	n.must(write(c, 2, 1, 'x'))
	n.must(s.Close())
	n.cfg.FS = n.mem.Crash(1)
	s = n.open()
	c = n.unsettled(s, c, block.Seal{Generation: 7, Admitted: 5}, 0)
	n.must(c.Settle(t.Context(), 7, nil, []block.RunIndex{0}))
	n.must(c.Restore(t.Context(), 7, nil))
	n.unsettled(s, c, block.Seal{Generation: 8, Admitted: 5})
	n.must(s.Close())
}

// A disk that is no member has what arrived there when its primary died. That refuses no volume.
func TestUnwrittenBesideAMove(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	c := n.copy(s, v, 0)
	_, err := c.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size})
	n.must(err)
	n.must(c.Arrive(t.Context(), 1, []block.RunIndex{0}))
	n.must(write(c, 1, 1, 'x'))
	n.must(s.CheckUnwritten(v.ID, nil))
	n.must(c.Settle(t.Context(), 1, []block.RunIndex{0}, nil))
	if err := s.CheckUnwritten(v.ID, nil); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("with a run that is this disk's: %v", err)
	}
	n.must(s.Close())
}

// H71: what a move left on a disk that is no member goes when the volume has another primary, and not before; nor if the
// run was committed there, or that primary moves it here again.
func TestH71StrandedMove(t *testing.T) {
	n := newNode(t, "/a")
	v := volume()
	n.fates.set(v.ID, Live)
	s := n.open()
	c := n.copy(s, v, 0)
	_, err := c.Seal(t.Context(), block.Seal{Generation: 3, Size: v.Size})
	n.must(err)
	n.must(c.Arrive(t.Context(), 3, []block.RunIndex{0}))
	n.must(write(c, 3, 1, 'x'))
	collect := func(granted block.Generation, member bool, left int) {
		t.Helper()
		n.fates.granted, n.fates.member = granted, member
		s.collectAll(t.Context(), s.slots[0])
		if runs, _, err := s.online()[0].Arriving(v.ID); err != nil || len(runs) != left {
			t.Errorf("granted %d, member %t: %v are on the move, %v", granted, member, runs, err)
		}
	}
	collect(3, false, 1)
	collect(4, true, 1)
	n.must(s.Close())
	s = n.open() // and without anybody who opens the image
	collect(4, true, 1)
	collect(4, false, 0)
	c, err = s.Copy(v, s.Reports()[0].ID)
	n.must(err)
	_, err = c.Seal(t.Context(), block.Seal{Generation: 4, Size: v.Size})
	n.must(err)
	n.must(c.Arrive(t.Context(), 4, []block.RunIndex{0}))
	collect(4, false, 1)
	n.must(s.Close())
}
