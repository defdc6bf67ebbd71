package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestRandomPreallocated is a random run in which preallocation comes and goes. The disks' zeros
// change no replicated state, and are tested in server/image.
func TestRandomPreallocated(t *testing.T) {
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, *replicasFlag)
		c.size = zigzagGroups * groupSize
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			for at := time.Duration(0); o.now+at < end; at += o.between(0, 8*time.Second) {
				o.after(at, func() {
					on := o.chance(70)
					err := o.trySet(&metapb.Policy{Preallocate: &on})
					o.tracef("preallocate %t: %s", on, outcome(err))
				})
			}
		})
	})
}

func TestPreallocationStartsWithTheFirstWrite(t *testing.T) {
	for _, groups := range []int{33, 321} {
		s := start(t, 1, setup{replicas: 3, size: int64(groups) * groupSize})
		if err := s.trySet(&metapb.Policy{Preallocate: new(true)}); err != nil {
			t.Fatal(err)
		}
		d := s.device("n1")
		s.do(d, read(0, blockSize))
		if s.run(10 * time.Second); s.view().ExtentGroupCount(s.id) > 0 {
			t.Fatal("a blank volume has extent groups, so it cannot be formatted")
		}
		before := s.volume().Version
		s.do(d, write(0, blockSize))
		s.until("all groups are allocated", func() bool { return s.view().ExtentGroupCount(s.id) == groups })
		if commits := int(s.volume().Version - before); commits != 1+groups/16 {
			t.Errorf("%d groups took %d commands", groups, commits)
		}
	}
}
