package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// cutPath holds, for a time, the messages between the primary and the node of a plain client's
// relay. That node reports the path to the leader, as a server does.
func (s *sim) cutPath(d *device, via *server, lasts time.Duration) {
	p, r, end := s.primary(), d.relay, s.now+lasts
	s.net.cut(via, p)
	s.at(end, func() { s.net.heal(via, p) })
	r.cutFrom, r.primaryCut = p, end
	for _, c := range d.socks {
		c.toThere, c.toHere = max(c.toThere, end), max(c.toHere, end)
	}
	var report func()
	report = func() {
		in := &metapb.ReportCutPathsRequest{Node: via.node}
		if s.now < end {
			in.Volumes = []*metapb.CutPaths{{VolumeId: s.id.String(), Nodes: []string{p.node}, Waiting: len(d.pending) > 0}}
			s.after(2*time.Second, report)
		}
		if via.up && !via.frozen {
			s.control.leader.loops.ReportCutPaths(in)
		}
	}
	s.after(7*time.Second, report)
}

// The volume moves to the third server, and stays there although its consumer is on the old primary's
// node. The write that was held on the cut path arrives in the end, and changes nothing.
func TestVolumeLeavesACutPath(t *testing.T) {
	const lasts = 10 * time.Minute
	s := start(t, 1, setup{replicas: 3, relayed: true})
	first, via, third := s.primary(), s.net.servers[1], s.net.servers[2]
	dev := s.device(first.node)
	s.do(dev, write(X, blockSize))
	s.keepLeading(s.now+time.Hour, 0)
	s.run(time.Minute)

	end := s.now + lasts
	s.cutPath(dev, via, lasts)
	held, newer := dev.submit(write(X, blockSize)), write(X, blockSize)
	s.within(20*time.Second, "the write is answered", func() bool { return held.done })
	s.do(dev, newer)
	generation := s.view().Grant(s.id).GetGeneration()
	s.run(end - s.now - time.Second)
	if g := s.view().Grant(s.id); g.GetNode() != third.node || g.GetGeneration() != generation || !s.whole() {
		s.failf("after generation %d, the grant is {%v}; all replicas are in sync: %t", generation, g, s.whole())
	}

	s.until("the volume returns to its consumer", func() bool { return s.primary() == first })
	s.shows(dev, newer)
	s.unbroken(dev, 1)
	s.same()
}

// TestRandomCutPath adds one cut path, and the balancer that answers it, to a random run.
func TestRandomCutPath(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 3)
		c.relayed, c.rots = true, false
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			o.keepLeading(end, 0)
			o.after(o.between(0, (end-o.now)/2), func() {
				if !o.faults.mayPartition() {
					return
				}
				via := o.faults.frail()
				for via == o.primary() {
					via = o.faults.anyServer()
				}
				o.faults.parted = true
				o.cutPath(o.dev, via, end-o.now)
			})
		})
	})
}
