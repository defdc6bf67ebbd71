package sim

import (
	"testing"
	"time"
)

// A handover finishes running requests and makes every acknowledged write durable, flushed or not:
// no data is lost if all servers then lose power. Waiting requests continue at the next primary.
func TestH40HandOver(t *testing.T) {
	s, n1 := onThree(t, 40)
	w := write(X, blockSize)
	s.do(n1, w)
	s.on(1).hold(writes)
	runs := n1.submit(write(X+groupSize/2, blockSize))
	s.run(50 * time.Millisecond)
	waits := n1.submit(write(X+groupSize/2, blockSize))
	old := s.primary()
	old.find(s.id).handOver()
	s.waits(100*time.Millisecond, runs, waits)
	s.on(1).release(writes)
	s.until("it is given up", func() bool { return old.find(s.id) == nil })
	for _, server := range s.net.servers {
		server.cutPower()
	}
	for _, server := range s.net.servers {
		server.start()
	}
	s.done(runs, waits)
	s.shows(n1, w)
	s.shows(n1, waits)
	s.unbroken(n1, 1)
	s.same()
}

// H40, B146: the old primary, the new primary or a third server dies during a handover.
func TestH40HandOverInterrupted(t *testing.T) {
	for at := range 12 {
		for victim := range 3 {
			s, n1 := onThree(t, uint64(400+at))
			var all []*call
			for i := range 20 {
				all = append(all, n1.submit(write(X+int64(i%7)*blockSize, blockSize)))
			}
			s.primary().find(s.id).handOver()
			s.run(time.Duration(at) * time.Millisecond)
			dies := s.net.servers[victim]
			dies.kill()
			s.run(time.Second)
			dies.start()
			s.done(all...)
			s.do(n1, flush())
			s.unbroken(n1, 1)
			s.same()
		}
	}
}
