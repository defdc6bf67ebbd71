package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

// TestSnapshotsPassAStuckSource: the source's move never starts, and its snapshots still leave a drained
// disk, from the newest. Only the first extent group waits for the source.
func TestSnapshotsPassAStuckSource(t *testing.T) {
	s := start(t, 1, setup{nodes: 3, replicas: 2})
	n1, from, to := s.device("n1"), s.on(1), s.on(2)
	s.allocate(n1, 0, s.on(0), from)
	s.allocate(n1, 1, s.on(0), from)
	var snapshots []*sim
	for i := range int64(3) {
		s.do(n1, write(i*X, blockSize), flush())
		o := s.clone(fmt.Sprint("snapshot-", i), true)
		s.until("the snapshot is taken", func() bool { return !o.pending() })
		snapshots = append(snapshots, o)
	}
	s.server.find(s.id).stuck = true
	s.drain(from)
	begun := func(o *sim) bool { return o.hasGroups(to.id.String()) }
	if s.run(50 * time.Second); slices.ContainsFunc(snapshots, begun) {
		s.failf("a snapshot did not wait for its source")
	}
	for i, o := range slices.Backward(snapshots) {
		s.until("the next snapshot arrives", func() bool { return begun(o) })
		if slices.ContainsFunc(snapshots[:i], begun) {
			s.failf("an older snapshot passed snapshot %d", i)
		}
	}
	if s.run(10 * time.Second); snapshots[0].hasGroups(from.id.String()) || begun(s) {
		s.failf("the snapshots have not left, or their source is not stuck")
	}
}

// A drop verifies several extent groups in one batch. A snapshot that passed its relative in a later one
// would find no note, and read that group in full.
func TestDropWaitsForEveryGroup(t *testing.T) {
	f := newFamily(t, setup{replicas: 2, size: 2 * groupSize, unchecked: true})
	f.age(1)
	d, snapshot := f.on(1), f.snapshots[0]
	f.do(f.dev, write(groupSize, blockSize), flush())
	f.run(70 * time.Second)
	f.net.overwhelmed = true
	f.flip(dataFile, groupSize, f.on(0)) // the conflict keeps the source's second group
	f.each(func(o *sim) { o.orderDrop(1, d, 0, 1) })
	f.until("the first group is dropped", func() bool { return !slices.Contains(snapshot.holders(0), d) })
	if f.run(30 * time.Second); !slices.Contains(f.holders(1), d) || !slices.Contains(snapshot.holders(1), d) {
		f.failf("the snapshot has passed its source, or the source is not stuck")
	}
	snapshot.emptied(d)
}
