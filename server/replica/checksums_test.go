package replica

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// summed returns a replica that is sealed with checksums at g and holds extent group 0.
func (n *node) summed(s *Store, v image.Description, g block.Generation) (*Replica, block.Sealed) {
	n.t.Helper()
	rep := n.replica(s, v, 0)
	sealed, err := rep.Seal(n.t.Context(), block.Seal{Generation: g, Size: v.Size, Checksums: true, Allocated: []block.GroupIndex{0}})
	n.must(err)
	n.must(rep.Restore(n.t.Context(), g, []block.GroupIndex{0}))
	return rep, sealed
}

// rot changes the first byte of a volume on disk /a.
func (n *node) rot(v image.Description) {
	dir, err := n.mem.OpenDir("/a/volumes/" + v.ID.String())
	n.must(err)
	f, err := dir.Open("head.img", 0)
	n.must(err)
	_, err = f.WriteAt([]byte{0xee}, 0)
	n.must(errors.Join(err, f.Close(), dir.Close()))
}

func TestIntegrityOutlivesAnInstance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, v := newNode(t, "/a"), volume()
		s := n.open()
		defer n.run(s)()
		rep, _ := n.summed(s, v, 1)
		n.must(write(rep, 1, 1, 'x'))
		n.rot(v)
		if err := rep.Read(1, make([]byte, 512), 0); !errors.Is(err, block.ErrCorrupt) {
			t.Fatalf("read: %v", err)
		}
		n.must(write(rep, 1, 2, 'y'))
		before := s.Reports()[0].Integrity
		if before.CorruptBlocks != 1 || before.RepairedBlocks != 1 || before.CacheBytes == 0 || before.CacheHits == 0 {
			t.Errorf("%+v", before)
		}
		n.must(n.rules.Add("datasync head.img #1 eio"))
		_ = rep.Sync(t.Context(), 1)
		<-n.changed // failed
		<-n.changed // opened again
		if before.CacheBytes = 0; s.Reports()[0].Integrity != before {
			t.Errorf("%+v after %+v", s.Reports()[0].Integrity, before)
		}
		if _, sealed := n.summed(s, v, 2); !sealed.Suspect {
			t.Errorf("after a failure: %+v", sealed)
		}
	})
}

func TestRunClearsStaleBits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		defer n.run(s)()
		rep, _ := n.summed(s, volume(), 1)
		n.must(write(rep, 1, 1, 'x'))
		for _, expected := range []int{1, 0} {
			time.Sleep(image.CheckpointEvery + time.Second)
			if stale, err := rep.Stale(t.Context(), 1); len(stale) != expected || err != nil {
				t.Errorf("stale: %x, %v", stale, err)
			}
		}
	})
}

func TestVerdictsAreFenced(t *testing.T) {
	n, v := newNode(t, "/a"), volume()
	s := n.open()
	old, _ := n.summed(s, v, 1)
	rep, _ := n.summed(s, v, 2)
	found, verdicts := make([]block.Inspected, 1), []block.Verdict{{Kind: block.CondemnBlind}}
	_, err := old.Stale(t.Context(), 1)
	for _, err := range []error{
		err, old.Resolve(t.Context(), 1, verdicts), old.Inspect(t.Context(), block.Inspection{Generation: 1, Length: 4096}, found),
	} {
		if !errors.Is(err, block.ErrStale) {
			t.Errorf("by a replaced primary: %v", err)
		}
	}
	n.must(rep.Resolve(t.Context(), 2, verdicts))
	n.must(rep.Inspect(t.Context(), block.Inspection{Generation: 2, Length: 4096}, found))
	if found[0].Condition != block.Condemned {
		t.Errorf("%+v", found[0])
	}
}
