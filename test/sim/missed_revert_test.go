package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The absent disk has discarded writes in the snapshot's extent group, and a later group. The volume
// allocates that group again before, during or after the disk's first attempt to catch up, or never.
func TestMissedRevert(t *testing.T) {
	eachSeed(t, 16, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 3, mixed: true, size: 2 * groupSize})
		n1 := s.device("n1")
		snapshot := s.snapshotOfNewData(n1, "snap")
		s.do(n1, write(0, 4*blockSize), trim(8*blockSize, 4*blockSize), write(groupSize, 8*blockSize))
		s.do(n1, flush())
		newer := s.clone("newer", true)
		s.until("the snapshot is made", func() bool { return !newer.pending() })
		away := s.on(1 + int(seed%2))
		away.host.server.kill()
		s.revert(n1, snapshot)
		s.until("the revert has finished", s.reverted)
		n1 = s.device("n1")
		steps := []func(){
			func() { away.host.server.start(); s.run(time.Duration(s.rand.Int64N(int64(2 * time.Second)))) },
			away.host.server.cutPower,
		}
		for step := range 3 {
			if step == int(seed/2%4) {
				s.allocate(n1, block.GroupIndex(1), s.on(0), s.on(1), s.on(2))
			}
			if step < len(steps) {
				steps[step]()
			}
		}
		away.host.server.start()
		s.same()
		s.verify(n1)
		snapshot.judgeClone()
		newer.judgeClone()
	})
}
