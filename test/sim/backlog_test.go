package sim

import (
	"testing"
	"time"
)

// TestRandomBacklogged is a random run in which disks answer deep queues of small requests slowly.
func TestRandomBacklogged(t *testing.T) {
	var held, runs int
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		runs++
		randomRunWith(t, seed, *replicasFlag, func(o *owner, end time.Duration) {
			for at := time.Duration(0); o.now+at+3*time.Second < end; at += o.between(2*time.Second, 8*time.Second) {
				o.after(at, func() { o.setLag(time.Second); o.burstOf(16, blockSize) })
				o.after(at+time.Second, func() { o.burstOf(48, blockSize) })
				o.after(at+1100*time.Millisecond, func() { held += o.status().Yielding })
				o.after(at+1200*time.Millisecond, o.discardBurst)
				o.after(at+2*time.Second, func() { o.setLag(0) })
			}
		})
	})
	if t.Logf("%d runs saw %d held requests", runs, held); runs >= 5 && held == 0 {
		t.Error("the runs do not reach the bound on the queue")
	}
}

func (s *sim) setLag(lag time.Duration) {
	for _, sv := range s.net.servers {
		for _, d := range sv.host.disks {
			d.lag = lag
		}
	}
}

// discardBurst trims several extents at once.
func (o *owner) discardBurst() {
	for n := range int64(6) {
		o.submitExtra(trim(n*geometry.ExtentSize, geometry.ExtentSize))
	}
}
