package sim

import (
	"testing"
	"time"
)

// TestRandomTightMemory is a random run in which bursts of reads wait for each other's buffers.
func TestRandomTightMemory(t *testing.T) {
	var waits, runs int
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		s := randomRunWith(t, seed, *replicasFlag, func(o *owner, end time.Duration) {
			o.switches.tightMemory = true
			for at := time.Duration(0); o.now+at < end; at += o.between(100*time.Millisecond, time.Second) {
				o.after(at, func() { o.burstOf(12, blockSize) })
			}
		})
		runs, waits = runs+1, waits+s.transitions["read: waits for memory"]
	})
	if t.Logf("in %d runs, %d reads waited", runs, waits); runs >= 5 && waits == 0 {
		t.Error("no read waits for memory")
	}
}
