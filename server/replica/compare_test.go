package replica

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// replicaOf returns another handle to rep's replica, sealed at g with the extent groups.
func (n *node) replicaOf(s *Store, rep *Replica, g block.Generation, groups ...block.GroupIndex) (*Replica, block.Sealed) {
	n.t.Helper()
	return n.admitted(s, rep, g, 0, groups...)
}

// admitted is replicaOf for a replica that was last admitted in the given generation.
func (n *node) admitted(s *Store, rep *Replica, g, admitted block.Generation, groups ...block.GroupIndex) (*Replica, block.Sealed) {
	n.t.Helper()
	other, err := s.Replica(rep.desc, rep.Disk())
	n.must(err)
	sealed, err := other.Seal(n.t.Context(), block.Seal{Generation: g, Admitted: admitted, Size: rep.desc.Size, Allocated: groups})
	n.must(err)
	return other, sealed
}

// fromCache executes a transfer that may wait only for memory.
func fromCache(rep *Replica, g block.Generation, op block.Op) error {
	io := &block.IO{Generation: g, Op: op, Length: 512, Data: make([]byte, 512)}
	_, err := rep.Execute(block.Transfer{IO: io, Wait: block.WaitForMemory})
	return err
}

// H29: every operation under an older seal is rejected. The error is retryable within the same
// generation, whose primary continues, and final for an older one.
func TestH29OnlyTheLastSealCounts(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	second, _ := n.replicaOf(s, first, 4, 0)
	ctx := t.Context()
	refused := func(rep *Replica, g block.Generation, want error) {
		t.Helper()
		cached, readInLine := fromCache(rep, g, block.OpWrite), fromCache(rep, g, block.OpRead)
		_, dirty := rep.DirtyExtents(ctx, g)
		for name, err := range map[string]error{
			"write": write(rep, g, 2, 'z'), "cached write": cached, "read": rep.Read(g, make([]byte, 512), 0),
			"cached read": readInLine, "sync": rep.Sync(ctx, g), "marks": dirty, "clear marks": rep.ClearDirtyBits(ctx, g, 9, true),
			"digest": rep.Digest(ctx, g, 1, 0, 4096, make([]uint64, 1)), "birth": rep.Allocate(ctx, g, []block.GroupIndex{0}),
			"restore": rep.Restore(ctx, g, []block.GroupIndex{0}), "grow": rep.Grow(ctx, g, 0),
			"arrive": rep.Arrive(ctx, g, []block.GroupIndex{1}), "settle": rep.Settle(ctx, g, nil, []block.GroupIndex{0}),
		} {
			if !errors.Is(err, want) {
				t.Errorf("%s of generation %d: %v, want %v", name, g, err, want)
			}
		}
	}
	refused(first, 4, block.ErrUnavailable)
	refused(first, 3, block.ErrStale)
	refused(second, 3, block.ErrStale)
	n.must(write(second, 4, 1, 'b'))
	third, _ := n.replicaOf(s, first, 5, 0)
	refused(first, 4, block.ErrStale)
	refused(second, 4, block.ErrStale)
	refused(first, 5, block.ErrUnavailable) // it never had a ticket for that
	if got := read(t, third, 5); got != 'b' {
		t.Errorf("read %q", got)
	}
	never, err := s.Replica(first.desc, first.Disk())
	n.must(err)
	if err := never.Sync(ctx, 5); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("through a copy that was never sealed: %v", err)
	}
	n.must(s.Close())
}

// H29: an abandoned seal that arrives after its retry does not disturb the serving Replica. A newer
// generation may seal through any Replica.
func TestH29LateSealOfAnEarlierAttempt(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	first := n.sealed(s, volume(), 4)
	late, err := s.Replica(first.desc, first.Disk())
	n.must(err)
	serves, _ := n.replicaOf(s, first, 4, 0)
	if _, err := late.Seal(t.Context(), block.Seal{Generation: 4, Size: first.desc.Size}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("the late seal: %v", err)
	}
	n.must(write(serves, 4, 1, 'a'))
	_, err = late.Seal(t.Context(), block.Seal{Generation: 5, Size: first.desc.Size, Allocated: []block.GroupIndex{0}})
	n.must(err)
	if got := read(t, late, 5); got != 'a' {
		t.Errorf("read %q", got)
	}
	n.must(s.Close())
}

// H29: a write of an older connection that is already at work ends before the
// next seal in the same generation answers.
func TestH29SealDrainsItsOwnGeneration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		hold, started := make(chan struct{}), make(chan struct{})
		armed := false
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if armed && op.Kind == "write" && op.Name == "head.img" {
				armed = false
				close(started)
				<-hold
			}
			return nil
		})
		s := n.open()
		first := n.sealed(s, volume(), 1)
		n.must(write(first, 1, 1, 'a'))
		armed = true
		late := make(chan error, 1)
		go func() { late <- write(first, 1, 2, 'b') }()
		<-started
		sealed := make(chan *Replica)
		go func() {
			rep, _ := n.replicaOf(s, first, 1, 0)
			sealed <- rep
		}()
		synctest.Wait()
		select {
		case <-sealed:
			t.Fatal("sealed over a write in flight")
		default:
		}
		if err := write(first, 1, 3, 'c'); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("while its successor is sealed: %v", err)
		}
		close(hold)
		n.must(<-late)
		second := <-sealed
		n.must(write(second, 1, 4, 'd'))
		if got := read(t, second, 1); got != 'd' {
			t.Errorf("read %q", got)
		}
		n.must(s.Close())
	})
}

// Once a seal has returned, no write through another Replica takes effect, however seals and writes
// race.
func TestSealsRaceWithWrites(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	first := n.sealed(s, volume(), 1)
	n.must(write(first, 1, 1, 0))
	for round := range byte(50) {
		var writers sync.WaitGroup
		var sealed atomic.Bool
		old := first
		for range 4 {
			writers.Go(func() {
				for late := false; write(old, 1, 1, 0xff) == nil; late = sealed.Load() {
					if late {
						t.Error("written by an older seal")
						return
					}
				}
			})
		}
		first, _ = n.replicaOf(s, old, 1, 0)
		sealed.Store(true)
		n.must(write(first, 1, 2, round))
		writers.Wait()
		if got := read(t, first, 1); got != round {
			t.Fatalf("round %d: read %d", round, got)
		}
	}
	n.must(s.Close())
}

// A returning replica gets the extent groups allocated in its absence as zeros with all "behind"
// bits set, and reports what else it may lack.
func TestComingBack(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	ctx := t.Context()
	rep := n.sealed(s, volume(), 1)
	n.must(write(rep, 1, 1, 'x'))
	n.must(rep.Sync(ctx, 1))
	n.must(rep.ClearDirtyBits(ctx, 1, 1, false))
	rep, sealed := n.replicaOf(s, rep, 3, 0, 1)
	if sealed.Generation != 1 || sealed.Unflushed || len(sealed.Lost) != block.ExtentsPerGroup || sealed.Lost[0] != 16 {
		t.Errorf("%+v", sealed)
	}
	n.must(rep.Restore(ctx, 3, []block.GroupIndex{1}))
	dirty, err := rep.DirtyExtents(ctx, 3)
	n.must(err)
	if len(dirty) != 17 || dirty[0] != (block.DirtyExtent{Extent: 0, Regions: 1}) || dirty[1] != (block.DirtyExtent{Extent: 16, Regions: ^uint64(0)}) {
		t.Errorf("marks: %v", dirty)
	}
	sums := make([]uint64, 2)
	n.must(rep.Digest(ctx, 3, 7, 16*extent, 2*block.DigestBlock, sums))
	if sums[0] != sums[1] || sums[0] == 0 {
		t.Errorf("sums of holes: %x", sums)
	}
	n.must(rep.Sync(ctx, 3))
	n.must(rep.ClearDirtyBits(ctx, 3, 0, true))
	if dirty, err = rep.DirtyExtents(ctx, 3); err != nil || len(dirty) != 0 {
		t.Errorf("equal, but %v, %v", dirty, err)
	}
	_, sealed = n.replicaOf(s, rep, 4, 0, 1)
	if sealed.Generation != 3 || len(sealed.Lost) != 0 {
		t.Errorf("%+v", sealed)
	}
	n.must(s.Close())
}

// H53: at every seal, a rolled-back disk reports a generation below the one it was admitted in,
// until Restore has set all dirty bits.
func TestH53DiskFromThePast(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	rep := n.sealed(s, volume(), 2)
	n.must(write(rep, 2, 1, 'x'))
	n.must(rep.Sync(t.Context(), 2))
	n.must(rep.ClearDirtyBits(t.Context(), 2, 1, true))
	n.must(s.Close())
	past := n.mem.Crash(0)
	s = n.open()
	rep, _ = n.replicaOf(s, rep, 5, 0)
	n.must(write(rep, 5, 1, 'y'))
	n.must(s.Close())

	n.cfg.FS, n.cfg.Boot = past, block.NewUUID()
	s = n.open()
	for _, g := range []block.Generation{5, 6, 6, 7} {
		var sealed block.Sealed
		if rep, sealed = n.admitted(s, rep, g, 5, 0); sealed.Generation != 2 {
			t.Fatalf("sealed at %d: its content is of %d, want 2", g, sealed.Generation)
		}
	}
	n.must(rep.Restore(t.Context(), 7, []block.GroupIndex{0}))
	dirty, err := rep.DirtyExtents(t.Context(), 7)
	n.must(err)
	if len(dirty) != block.ExtentsPerGroup || slices.ContainsFunc(dirty, func(m block.DirtyExtent) bool { return m.Regions != ^uint64(0) }) {
		t.Errorf("marks: %v", dirty)
	}
	if got := read(t, rep, 7); got != 'x' {
		t.Errorf("read %q: what was there is given up", got)
	}
	if _, sealed := n.admitted(s, rep, 7, 7, 0); sealed.Generation != 7 {
		t.Errorf("restored, and sealed with content of %d", sealed.Generation)
	}
	n.must(s.Close())
}
