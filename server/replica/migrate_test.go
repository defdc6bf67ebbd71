package replica

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// unsettled seals rep again and checks which extent groups it reports as unsettled.
func (n *node) unsettled(s *Store, rep *Replica, by block.Seal, want ...block.GroupIndex) *Replica {
	n.t.Helper()
	other, err := s.Replica(rep.desc, rep.Disk())
	n.must(err)
	by.Size = rep.desc.Size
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
	put := func(rep *Replica, g block.Generation, group int64) {
		t.Helper()
		io := &block.IO{Generation: g, Sequence: 1, Op: block.OpWrite, Offset: group * 16 * extent, Length: 4096, Data: make([]byte, 4096)}
		n.must(rep.Reserve(io))
		n.must(rep.Write(io))
	}
	rep := n.sealed(s, volume(), 1)
	put(rep, 1, 0)
	n.must(rep.Arrive(ctx, 1, []block.GroupIndex{1}))
	put(rep, 1, 1)
	rep = n.unsettled(s, rep, block.Seal{Generation: 2, Allocated: []block.GroupIndex{0}}, 1)
	// The move was committed.
	rep = n.unsettled(s, rep, block.Seal{Generation: 3, Allocated: []block.GroupIndex{0, 1}}, 1)
	n.must(rep.Settle(ctx, 3, []block.GroupIndex{1}, nil))
	n.must(rep.Allocate(ctx, 3, []block.GroupIndex{2}))
	put(rep, 3, 2)

	rep = n.unsettled(s, rep, block.Seal{Generation: 4, Allocated: []block.GroupIndex{1, 2}, Moved: 1}, 0)
	other, err := s.Replica(rep.desc, rep.Disk())
	n.must(err)
	if _, err := other.Seal(ctx, block.Seal{Generation: 5, Size: rep.desc.Size, Allocated: []block.GroupIndex{1}, Moved: 2}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("run 2 was born after what was moved away: %v", err)
	}
	rep = n.unsettled(s, rep, block.Seal{Generation: 5, Allocated: []block.GroupIndex{1, 2}, Moved: 1}, 0)
	n.must(rep.Settle(ctx, 5, nil, []block.GroupIndex{0}))
	n.unsettled(s, rep, block.Seal{Generation: 6, Allocated: []block.GroupIndex{1, 2}})
	n.must(s.Close())
}

// H53: a rolled-back disk may hold extent groups that had since migrated and been removed from it.
func TestH53MovedRunsFromThePast(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	rep := n.sealed(s, volume(), 2)
	n.must(write(rep, 2, 1, 'x'))
	n.must(s.Close())
	n.cfg.FS = n.mem.Crash(1)
	s = n.open()
	rep = n.unsettled(s, rep, block.Seal{Generation: 7, Admitted: 5}, 0)
	n.must(rep.Settle(t.Context(), 7, nil, []block.GroupIndex{0}))
	n.must(rep.Restore(t.Context(), 7, nil))
	n.unsettled(s, rep, block.Seal{Generation: 8, Admitted: 5})
	n.must(s.Close())
}

// Data that an interrupted migration left on a disk without a replica record does not cause the
// volume to be refused.
func TestUnwrittenBesideAMove(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	v := volume()
	rep := n.replica(s, v, 0)
	_, err := rep.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size})
	n.must(err)
	n.must(rep.Arrive(t.Context(), 1, []block.GroupIndex{0}))
	n.must(write(rep, 1, 1, 'x'))
	n.must(s.CheckUnwritten(v.ID, nil))
	n.must(rep.Settle(t.Context(), 1, []block.GroupIndex{0}, nil))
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
	rep := n.replica(s, v, 0)
	_, err := rep.Seal(t.Context(), block.Seal{Generation: 3, Size: v.Size})
	n.must(err)
	n.must(rep.Arrive(t.Context(), 3, []block.GroupIndex{0}))
	n.must(write(rep, 3, 1, 'x'))
	collect := func(granted block.Generation, hasReplica bool, left int) {
		t.Helper()
		n.fates.granted, n.fates.hasReplica = granted, hasReplica
		s.collectAll(t.Context(), s.slots[0])
		if groups, _, err := s.online()[0].Arriving(v.ID); err != nil || len(groups) != left {
			t.Errorf("granted %d, member %t: %v are on the move, %v", granted, hasReplica, groups, err)
		}
	}
	collect(3, false, 1)
	collect(4, true, 1)
	n.must(s.Close())
	s = n.open() // also if the image is never opened
	collect(4, true, 1)
	collect(4, false, 0)
	rep, err = s.Replica(v, s.Reports()[0].ID)
	n.must(err)
	_, err = rep.Seal(t.Context(), block.Seal{Generation: 4, Size: v.Size})
	n.must(err)
	n.must(rep.Arrive(t.Context(), 4, []block.GroupIndex{0}))
	collect(4, false, 1)
	n.must(s.Close())
}
