package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
)

// closes runs two sweeps and reports whether they closed the image of c.
func closes(s *Store, c *Copy) bool {
	s.CloseIdle()
	s.CloseIdle()
	_, _, err := c.ticket.Load().img.Unsettled(nil, 0)
	return errors.Is(err, block.ErrShutdown)
}

func TestClosedImageKeepsFenceAndLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s, v := n.open(), volume()
		old, c := n.sealed(s, v, 4), n.sealed(s, v, 5)
		incarnation := s.Reports()[0].Incarnation
		if old.Close(); closes(s, c) {
			t.Fatal("an image in use was closed")
		}
		n.must(write(c, 5, 1, 7))
		n.must(c.Promise(t.Context(), 5))
		if c.Close(); !closes(s, c) {
			t.Fatal("an abandoned image stays open")
		}
		if err := write(c, 5, 2, 8); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("a late write: %v", err)
		}
		if _, err := n.copy(s, v, 0).Seal(t.Context(), block.Seal{Generation: 4, Size: v.Size}); !errors.Is(err, block.ErrStale) {
			t.Errorf("an older primary's seal: %v", err)
		}
		if took := n.seal(s, v, block.Seal{Generation: 6}); took != block.PromiseTime {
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
	c := n.sealed(s, volume(), 1)
	n.must(write(c, 1, 1, 7))
	n.must(n.rules.Add("datasync head.img #1 eio"))
	c.Close()
	if closes(s, c); s.Reports()[0].Online {
		t.Error("the write-back error went unnoticed")
	}
	n.must(s.Close())
}
