package replica

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// unsettled seals c again and checks which extent groups it reports as unsettled.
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

// H50, H70: the next seal reports a migration that the primary's death interrupted, without an
// alarm. Nor does an extent group that migrated while the disk was unreachable raise one. A later
// allocation does.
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

// H53: a rolled-back disk may hold extent groups that had since migrated and been removed from it.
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

// Data that an interrupted migration left on a disk without a replica record does not cause the
// volume to be refused.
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

// H71: migration leftovers on a disk without a replica record are collected only once the volume has
// another primary. They stay if the extent group was committed there, or if that primary migrates it
// there again.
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
	s = n.open() // also if the image is never opened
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
