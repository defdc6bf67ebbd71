package sim

import (
	"testing"
	"time"
)

const (
	// zigzagGroups is the size of a volume in which zigzag leaves gaps.
	zigzagGroups = 20
	// zigzagWrites make enough jumps for the next batch to allocate ahead.
	zigzagWrites = 12
)

// zigzag returns the i-th of a series of writes that alternate between the ends of the volume and
// approach its middle.
func zigzag(i int64) *call {
	if i%2 == 0 {
		return write((zigzagGroups-1-i/2)*groupSize, blockSize)
	}
	return write(i/2*groupSize, blockSize)
}

// TestRandomScattered is a random run on a larger volume, whose first writes are scattered.
func TestRandomScattered(t *testing.T) {
	var ahead, runs int
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		runs++
		c := randomSetup(seed, *replicasFlag)
		c.size = zigzagGroups * groupSize
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			o.hot = o.hot[:3] // in the first extent group, which leaves the others to the burst
			o.after(o.between(0, (end-o.now)/4), func() { o.scatter(0, &ahead) })
		})
	})
	if t.Logf("%d of %d runs allocated ahead", ahead, runs); runs >= 5 && ahead == 0 {
		t.Error("the runs do not exercise it")
	}
}

// scatter makes the zigzag writes from the i-th on, one at a time. It directs the other requests
// and the ghost's reads at one gap, and counts whether another is allocated before its write.
func (o *owner) scatter(i int64, ahead *int) {
	const middle = zigzagGroups / 2
	switch {
	case i == zigzagWrites:
		o.hot = append(o.hot, middle*groupSize)
	case i == zigzagGroups-1 && o.view().ExtentGroup(o.id, middle-1) != nil:
		*ahead++
	}
	k := zigzag(i)
	if i == zigzagGroups || o.now >= o.until || o.dev.broken != nil || o.moving {
		return
	}
	k.off += geometry.ExtentSize * 2 // away from the hot blocks
	o.dev.submit(k).then = func() {
		if k.err != nil && !o.mayFail(k) {
			o.failf("%s: %v", k, k.err)
		}
		o.after(0, func() { o.scatter(i+1, ahead) })
	}
}

// beforeAllocatingAhead returns a volume whose next allocation includes the gap at the offset.
func beforeAllocatingAhead(t *testing.T) (s *sim, d *device, gap int64) {
	s = start(t, 1, setup{replicas: 3, size: zigzagGroups * groupSize})
	d = s.device("n1")
	for i := range int64(zigzagWrites) {
		s.do(d, zigzag(i))
	}
	return s, d, zigzagGroups / 2 * groupSize
}

// TestAheadNeedsNoMetadata: the quorum is lost during a commit with extent groups ahead, which may
// have been applied. Only the write that asked for the batch waits.
func TestAheadNeedsNoMetadata(t *testing.T) {
	for _, fate := range []fate{lost, unanswered, late} {
		t.Run(fate.String(), func(t *testing.T) {
			s, d, gap := beforeAllocatingAhead(t)
			s.control.next("commit", fate)
			w := d.submit(zigzag(zigzagWrites))
			s.until("the commit is under way", func() bool { return len(s.control.fates["commit"]) == 0 })
			s.control.down = true
			s.waits(10*time.Second, w)
			s.do(d, read(gap, blockSize), trim(gap, blockSize), write(0, blockSize), flush())
			s.control.down = false
			s.done(w)
			s.control.down = true
			s.do(d, write(gap, blockSize), flush())
			s.control.down = false
			s.verify(d)
			s.unbroken(d, 1)
		})
	}
}

// TestAheadSurvivesPowerCuts: extent groups that were never written are neither lost nor dirty.
func TestAheadSurvivesPowerCuts(t *testing.T) {
	s, d, gap := beforeAllocatingAhead(t)
	s.do(d, zigzag(zigzagWrites))
	s.do(d, flush())
	s.same()
	if s.view().ExtentGroup(s.id, geometry.ExtentGroup(gap)) == nil {
		t.Fatal("nothing was allocated ahead")
	}
	s.blackout()
	d.connect()
	s.back(d)
	s.verify(d)
	s.do(d, write(gap, blockSize))
	s.unbroken(d, 1)
}
