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

// copyOf returns another handle to c's replica, sealed at g with the extent groups.
func (n *node) copyOf(s *Store, c *Copy, g block.Generation, runs ...block.RunIndex) (*Copy, block.Sealed) {
	n.t.Helper()
	return n.admitted(s, c, g, 0, runs...)
}

// admitted is copyOf for a replica that was last admitted in the given generation.
func (n *node) admitted(s *Store, c *Copy, g, admitted block.Generation, runs ...block.RunIndex) (*Copy, block.Sealed) {
	n.t.Helper()
	other, err := s.Copy(c.desc, c.Disk())
	n.must(err)
	sealed, err := other.Seal(n.t.Context(), block.Seal{Generation: g, Admitted: admitted, Size: c.desc.Size, Born: runs})
	n.must(err)
	return other, sealed
}

// fromCache executes a transfer that may wait only for memory.
func fromCache(c *Copy, g block.Generation, op block.Op) error {
	io := &block.IO{Generation: g, Op: op, Length: 512, Data: make([]byte, 512)}
	_, err := c.Execute(block.Transfer{IO: io, Wait: block.WaitForMemory})
	return err
}

// H29: every operation under an older seal is rejected. The error is retryable within the same
// generation, whose primary continues, and final for an older one.
func TestH29OnlyTheLastSealCounts(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	first := n.sealed(s, volume(), 4)
	n.must(write(first, 4, 1, 'a'))
	second, _ := n.copyOf(s, first, 4, 0)
	ctx := t.Context()
	refused := func(c *Copy, g block.Generation, want error) {
		t.Helper()
		cached, readInLine := fromCache(c, g, block.OpWrite), fromCache(c, g, block.OpRead)
		_, marks := c.Marks(ctx, g)
		for name, err := range map[string]error{
			"write": write(c, g, 2, 'z'), "cached write": cached, "read": c.Read(g, make([]byte, 512), 0),
			"cached read": readInLine, "sync": c.Sync(ctx, g), "marks": marks, "clear marks": c.ClearMarks(ctx, g, 9, true),
			"digest": c.Digest(ctx, g, 1, 0, 4096, make([]uint64, 1)), "birth": c.Birth(ctx, g, []block.RunIndex{0}),
			"restore": c.Restore(ctx, g, []block.RunIndex{0}), "grow": c.Grow(ctx, g, 0),
			"arrive": c.Arrive(ctx, g, []block.RunIndex{1}), "settle": c.Settle(ctx, g, nil, []block.RunIndex{0}),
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
	third, _ := n.copyOf(s, first, 5, 0)
	refused(first, 4, block.ErrStale)
	refused(second, 4, block.ErrStale)
	refused(first, 5, block.ErrUnavailable) // it never had a ticket for that
	if got := read(t, third, 5); got != 'b' {
		t.Errorf("read %q", got)
	}
	never, err := s.Copy(first.desc, first.Disk())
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
	late, err := s.Copy(first.desc, first.Disk())
	n.must(err)
	serves, _ := n.copyOf(s, first, 4, 0)
	if _, err := late.Seal(t.Context(), block.Seal{Generation: 4, Size: first.desc.Size}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("the late seal: %v", err)
	}
	n.must(write(serves, 4, 1, 'a'))
	_, err = late.Seal(t.Context(), block.Seal{Generation: 5, Size: first.desc.Size, Born: []block.RunIndex{0}})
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
		sealed := make(chan *Copy)
		go func() {
			c, _ := n.copyOf(s, first, 1, 0)
			sealed <- c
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
		first, _ = n.copyOf(s, old, 1, 0)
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
	c := n.sealed(s, volume(), 1)
	n.must(write(c, 1, 1, 'x'))
	n.must(c.Sync(ctx, 1))
	n.must(c.ClearMarks(ctx, 1, 1, false))
	c, sealed := n.copyOf(s, c, 3, 0, 1)
	if sealed.Generation != 1 || sealed.Unflushed || len(sealed.Lost) != block.ExtentsPerRun || sealed.Lost[0] != 16 {
		t.Errorf("%+v", sealed)
	}
	n.must(c.Restore(ctx, 3, []block.RunIndex{1}))
	marks, err := c.Marks(ctx, 3)
	n.must(err)
	if len(marks) != 17 || marks[0] != (block.ExtentMarks{Extent: 0, Regions: 1}) || marks[1] != (block.ExtentMarks{Extent: 16, Regions: ^uint64(0)}) {
		t.Errorf("marks: %v", marks)
	}
	sums := make([]uint64, 2)
	n.must(c.Digest(ctx, 3, 7, 16*extent, 2*block.DigestBlock, sums))
	if sums[0] != sums[1] || sums[0] == 0 {
		t.Errorf("sums of holes: %x", sums)
	}
	n.must(c.Sync(ctx, 3))
	n.must(c.ClearMarks(ctx, 3, 0, true))
	if marks, err = c.Marks(ctx, 3); err != nil || len(marks) != 0 {
		t.Errorf("equal, but %v, %v", marks, err)
	}
	_, sealed = n.copyOf(s, c, 4, 0, 1)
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
	c := n.sealed(s, volume(), 2)
	n.must(write(c, 2, 1, 'x'))
	n.must(c.Sync(t.Context(), 2))
	n.must(c.ClearMarks(t.Context(), 2, 1, true))
	n.must(s.Close())
	past := n.mem.Crash(0)
	s = n.open()
	c, _ = n.copyOf(s, c, 5, 0)
	n.must(write(c, 5, 1, 'y'))
	n.must(s.Close())

	n.cfg.FS, n.cfg.Boot = past, block.NewUUID()
	s = n.open()
	for _, g := range []block.Generation{5, 6, 6, 7} {
		var sealed block.Sealed
		if c, sealed = n.admitted(s, c, g, 5, 0); sealed.Generation != 2 {
			t.Fatalf("sealed at %d: its content is of %d, want 2", g, sealed.Generation)
		}
	}
	n.must(c.Restore(t.Context(), 7, []block.RunIndex{0}))
	marks, err := c.Marks(t.Context(), 7)
	n.must(err)
	if len(marks) != block.ExtentsPerRun || slices.ContainsFunc(marks, func(m block.ExtentMarks) bool { return m.Regions != ^uint64(0) }) {
		t.Errorf("marks: %v", marks)
	}
	if got := read(t, c, 7); got != 'x' {
		t.Errorf("read %q: what was there is given up", got)
	}
	if _, sealed := n.admitted(s, c, 7, 7, 0); sealed.Generation != 7 {
		t.Errorf("restored, and sealed with content of %d", sealed.Generation)
	}
	n.must(s.Close())
}
