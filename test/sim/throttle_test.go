package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestRandomThrottled is a random run in which rate limits and shared disks come and go.
func TestRandomThrottled(t *testing.T) {
	var throttled, yielding, runs int
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		runs++
		randomRunWith(t, seed, *replicasFlag, func(o *owner, end time.Duration) {
			for at := time.Duration(0); o.now+at < end; at += o.between(0, 3*time.Second) {
				o.after(at, o.changeLimits)
			}
			for at := time.Duration(0); o.now+at < end; at += o.between(0, 6*time.Second) {
				o.after(at, o.burst)
				for _, later := range []time.Duration{500 * time.Microsecond, 5 * time.Millisecond} {
					o.after(at+later, func() {
						st := o.status()
						throttled, yielding = throttled+st.Throttled, yielding+st.Yielding
					})
				}
			}
		})
	})
	t.Logf("%d runs saw %d throttled and %d yielding requests", runs, throttled, yielding)
	if runs >= 5 && (throttled == 0 || yielding == 0) {
		t.Error("the runs do not exercise both kinds of waiting")
	}
}

func (s *sim) changeLimits() {
	s.switches.sharedDisks = s.chance(70)
	iops, throughput := oneOf[uint64](s.rand, 0, metapb.MinIOPS), oneOf[uint64](s.rand, 0, metapb.MinThroughput)
	err := s.trySet(&metapb.Policy{Iops: &iops, Throughput: &throughput})
	s.tracef("limits: %d IOPS, %d bytes/s: %s; shared disks: %t", iops, throughput, outcome(err), s.switches.sharedDisks)
}
