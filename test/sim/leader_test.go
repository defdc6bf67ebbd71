package sim

import (
	"testing"
	"time"
)

// The balancer moves a volume to its consumer's node, and off it again once that is cordoned. The
// client notices neither handover.
func TestBalancerFollowsConsumerAndCordon(t *testing.T) {
	s := start(t, 1, setup{replicas: 3})
	consumer := s.net.servers[2]
	dev, w := s.device(consumer.node), write(X, blockSize)
	s.do(dev, w)
	if s.primary() == consumer {
		s.failf("the volume starts on its consumer's node")
	}
	s.keepLeading(s.now+time.Hour, 0)
	s.until("the consumer's node serves", func() bool { return s.primary() == consumer })
	s.shows(dev, w)
	s.cordon(consumer, true)
	s.until("another node serves", func() bool { return s.primary() != consumer })
	s.shows(dev, w)
	s.unbroken(dev, 1)
	s.same()
}

func TestScheduledScrubRepairsDamage(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 3})
	s.flip(dataFile, victimAt, s.on(1))
	interval := s.now + 10*time.Second
	s.keepLeading(s.now+time.Hour, interval)
	if s.run(5 * time.Second); s.scrubbing() != nil || s.volume().GetIntegrity().GetLast() != nil {
		s.failf("a scrub ran before it was due")
	}
	s.until("a scrub has finished", func() bool { return s.volume().GetIntegrity().GetLast() != nil })
	if r := s.scrubbed(); r.Manual || r.Repaired != 1 {
		s.failf("the scrub ended with {%v}", r)
	}
	s.verify(dev)
	s.same()
}

// TestRandomWithLeaderLoops adds the balancer and frequent scheduled scrubs to a random run. The
// first primary is cordoned, so that the balancer has a reason to act.
func TestRandomWithLeaderLoops(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 3)
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			first := o.primary()
			o.cordon(first, true)
			o.keepLeading(end, 3*time.Second)
			o.after(end-o.now, func() { o.cordon(first, false) })
		})
	})
}
