package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// The source is out on a disk, where its snapshots still count as in sync.
func TestHowLongAResyncWaitsForTheSource(t *testing.T) {
	s := start(t, 1, setup{nodes: 3, replicas: 2})
	n1, target := s.device("n1"), s.on(1)
	s.allocate(n1, 0, s.on(0), target)
	var snapshots []*sim
	for i := range 2 {
		o := s.clone(fmt.Sprint("snapshot-", i), true)
		s.until("the snapshot is taken", func() bool { return !o.pending() })
		snapshots = append(snapshots, o)
	}
	s.away(n1, target, 1)
	waits := func(what string, o *sim, bytes int64, minutes time.Duration) {
		h, now := copyorder.New(s.view).Hold(o.id, target.id, nil), time.Duration(0)
		for now < time.Hour && h.HoldsResync(bytes, now) {
			now += time.Second
		}
		if now/time.Minute != minutes {
			t.Errorf("%s waits for %v", what, now)
		}
	}
	waits("a large resync", snapshots[1], 4<<30, 2)
	waits("one region", snapshots[1], X/64, 0)
	waits("a snapshot whose neighbour seems in sync", snapshots[0], 4<<30, 1)
	s.mark(metapb.MarkDisks_LOST, s.on(0))
	waits("the snapshot of an unreachable source", snapshots[1], 4<<30, 0)
}

func TestResyncOfAMissedSnapshotWaitsForItsReference(t *testing.T) {
	s, n1 := onThree(t, 1)
	out := s.on(2)
	take := func(name string) *sim {
		o := s.clone(name, true)
		s.until("the snapshot is taken", func() bool { return !o.pending() })
		return o
	}
	older := take("older")
	s.away(n1, out, 1)
	missed := take("missed")
	s.release(n1) // without the source, only the reference can hold the resync
	s.must("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: s.id.String()}}})
	h := copyorder.New(s.view).Hold(missed.id, out.id, nil)
	if h.HoldsResync(4<<30, 0) {
		t.Error("it waits for a reference that is in sync")
	}
	older.do(older.device("n2"), read(0, blockSize))
	older.leaves(out)
	if !h.HoldsResync(4<<30, 59*time.Second) || h.HoldsResync(4<<30, time.Minute) {
		t.Error("it does not wait one minute for a reference that is out")
	}
}

// The older snapshot still has the dirty bits of its first resync, and is the reference of the newer one.
func TestSnapshotsDoNotWaitForEachOther(t *testing.T) {
	s, n1 := onThree(t, 1)
	out := s.on(2)
	miss := func(name string, bytes int64) *sim {
		s.away(n1, out, 1)
		for off := int64(0); off < bytes; off += X {
			s.do(n1, write(off, min(bytes, X)))
		}
		o := s.clone(name, true)
		s.until("the snapshot is taken", func() bool { return !o.pending() })
		return o
	}
	s.clone("first", true)
	s.run(time.Minute)
	older := miss("older", 8*X)
	out.host.server.start()
	older.joins(out)
	newer := miss("newer", 2*blockSize)
	older.leaves(out)
	out.host.server.start()
	s.within(10*time.Second, "the resyncs", func() bool { return s.isIn(out) && older.isIn(out) && newer.isIn(out) })
	for _, o := range []*sim{older, newer} {
		if err := o.alike(); err != nil {
			t.Error(err)
		}
	}
}
