package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
)

// closes runs two sweeps and reports whether they closed the image of rep.
func closes(s *Store, rep *Replica) bool {
	s.CloseIdle()
	s.CloseIdle()
	_, _, err := rep.ticket.Load().img.Unsettled(nil, 0)
	return errors.Is(err, block.ErrShutdown)
}

func TestClosedImageKeepsFenceAndLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s, v := n.open(), volume()
		old, rep := n.sealed(s, v, 4), n.sealed(s, v, 5)
		incarnation := s.Reports()[0].Incarnation
		if old.Close(); closes(s, rep) {
			t.Fatal("an image in use was closed")
		}
		n.must(write(rep, 5, 1, 7))
		n.must(rep.GrantLease(t.Context(), 5))
		if rep.Close(); !closes(s, rep) {
			t.Fatal("an abandoned image stays open")
		}
		if err := write(rep, 5, 2, 8); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("a late write: %v", err)
		}
		if _, err := n.replica(s, v, 0).Seal(t.Context(), block.Seal{Generation: 4, Size: v.Size}); !errors.Is(err, block.ErrStale) {
			t.Errorf("an older primary's seal: %v", err)
		}
		if took := n.seal(s, v, block.Seal{Generation: 6}); took != block.LeaseTime {
			t.Errorf("the next seal waited %v for the read lease", took)
		}
		if s.Reports()[0].Incarnation != incarnation {
			t.Error("the disk is another incarnation")
		}
		n.must(s.Close())
	})
}

func TestFailedSyncAtCloseEndsTheInstance(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	rep := n.sealed(s, volume(), 1)
	n.must(write(rep, 1, 1, 7))
	n.must(n.rules.Add("datasync head.img #1 eio"))
	rep.Close()
	if closes(s, rep); s.Reports()[0].Online {
		t.Error("the write-back error went unnoticed")
	}
	n.must(s.Close())
}
