package sim

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The liveness checks. In TestRandom every fault ends, and a client that times out takes its
// waiting requests with it, so a deadlock resolves itself. Here neither happens.

// never is the timeout of a client that does not give up.
const never = 1000 * time.Hour

// reconnect opens a new session and resends every unanswered request, as a client does whose
// server has gone.
func (s *sim) reconnect(d *device) {
	s.t.Helper()
	for _, k := range d.pending {
		k.conn = nil
	}
	d.connect()
	s.connected(d)
}

// stalled is a volume with writes that wait for disks that stay full.
type stalled struct {
	*sim
	dev         *device
	full, roomy []*disk // the replicas
	parked      []*call
	snapshot    *sim
}

// TestLivenessWithFullDisks: while writes wait for space, other requests are answered and every
// background and administrative operation finishes. A drain of the full disks completes the writes.
func TestLivenessWithFullDisks(t *testing.T) {
	eachSeed(t, 20, func(t *testing.T, seed uint64) {
		s := newStalled(t, seed)
		steps := []func(){s.resync, s.resync, s.grow, s.handOver, s.restartPrimary, s.repairOnRead, s.scrubAll}
		for range s.rand.IntN(4) {
			steps[s.rand.IntN(len(steps))]()
			s.useNeighbours()
		}
		if s.chance(30) {
			s.takeSnapshot()
		}
		s.waits(time.Second, s.parked[0])

		session := s.dev.name.session
		s.cordonAll(false)
		s.drain(s.full...)
		for _, d := range s.full {
			s.emptied(d)
		}
		s.done(s.parked...)
		if s.dev.name.session != session {
			s.failf("the client had to reconnect during the drain")
		}
		s.unbroken(s.dev, 1)
		s.verify(s.dev)
		s.settled()
		if s.snapshot != nil {
			s.snapshot.judgeClone()
		}
	})
}

// Of every four blocks at the start of a stalled volume, the first holds data.
const (
	stride  = 4 * blockSize
	strides = 24
)

func newStalled(t *testing.T, seed uint64) *stalled {
	r := rand.New(rand.NewPCG(seed, 0x66756c6c))
	replicas := 1 + r.IntN(3)
	full := 1 + r.IntN(replicas)
	s := &stalled{sim: start(t, seed, setup{
		nodes: replicas + full, replicas: replicas, size: groupSize, timeout: never,
		writeThrough: r.IntN(4) == 0, direct: r.IntN(4) < 3,
	})}
	s.dev = s.device("n1")
	for i := range int64(strides) {
		s.do(s.dev, write(i*stride, blockSize))
	}
	s.do(s.dev, flush())

	disks := s.holders(0)
	r.Shuffle(len(disks), func(i, k int) { disks[i], disks[k] = disks[k], disks[i] })
	s.full, s.roomy = disks[:full], disks[full:]
	s.cordonAll(true) // no move can help
	for _, d := range disks {
		d.crowd() // nor can a full replica be marked out
	}
	s.run(reportEvery)
	s.full[0].leave(overfull)
	for _, d := range s.full[1:] {
		d.leave(r.Int64N(4) * blockSize) // these accept some of the writes
	}
	for _, i := range r.Perm(strides)[:1+r.IntN(6)] {
		at := int64(i)*stride + blockSize
		s.parked = append(s.parked, s.dev.submit(write(at, (1+r.Int64N(2))*blockSize)))
		s.run(s.between(50*time.Millisecond, 300*time.Millisecond))
		if s.chance(40) { // it waits behind the write
			s.parked = append(s.parked, s.dev.submit(read(at, 3*blockSize)))
		}
	}
	return s
}

func (s *stalled) cordonAll(cordoned bool) {
	for _, n := range s.net.servers {
		s.cordon(n, cordoned)
	}
}

// useNeighbours reads and overwrites the blocks between the waiting writes.
func (s *stalled) useNeighbours() {
	for i := range int64(strides) {
		s.do(s.dev, read(i*stride, blockSize), write(i*stride, blockSize))
	}
	s.do(s.dev, flush())
}

// resync restarts a replica that has room, after it has missed writes.
func (s *stalled) resync() {
	i := slices.IndexFunc(s.roomy, func(d *disk) bool { return d.host.server != s.primary() })
	if i < 0 {
		return
	}
	d := s.roomy[i]
	d.host.server.kill()
	s.useNeighbours()
	d.host.server.start()
	s.joins(d)
}

func (s *stalled) grow() {
	size := s.volume().Size + block.SizeQuantum
	if err := s.resize(size); err != nil {
		s.failf("resize: %v", err)
	}
	s.until("the volume has grown", func() bool { return s.status().Size == size })
}

func (s *stalled) handOver() {
	p := s.primary()
	v := p.find(s.id)
	v.handOver()
	s.until("the volume is handed over", func() bool { return p.find(s.id) != v })
	s.reconnect(s.dev)
}

func (s *stalled) restartPrimary() {
	p := s.primary()
	if p.host.disks[0].badReads > 0 {
		return // after an I/O error it would count as a reboot, and mark the replica out
	}
	if s.replicas > 1 && s.full[0].host.server == p {
		return // the takeover would mark the restarted replica out, and the writes could proceed
	}
	p.kill()
	p.start()
	// The device would not redial a single socket that is refused before then.
	s.until("the server is registered", func() bool { return s.view().Node(p.node).Process == p.process.String() })
	s.reconnect(s.dev)
}

func (s *stalled) repairOnRead() {
	d := s.primary().host.disks[0]
	if s.replicas == 1 {
		return
	}
	d.badBlocks = []int64{stride}
	d.badReads++
	s.do(s.dev, read(stride, blockSize))
	s.until("the bad block is rewritten", func() bool { return len(d.badBlocks) == 0 })
}

func (s *stalled) scrubAll() {
	if s.hasChecksums() && s.scrub().FoundDamage() {
		s.failf("a scrub found damage beside the waiting writes")
	}
}

func (s *stalled) takeSnapshot() {
	if s.snapshot = s.clone("snapshot", true); s.snapshot == nil {
		s.failf("the snapshot was refused")
	}
	s.until("the snapshot is taken", func() bool { return !s.snapshot.pending() })
}

// TestLivenessWithALostExtentGroup: all replicas of one extent group die under load and stay dead.
// Every group that has an in-sync replica can be read, also the blocks of unacknowledged writes.
func TestLivenessWithALostExtentGroup(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		s, dev := scattered(t, seed)
		dead := s.holders(block.GroupIndex(s.rand.IntN(scatteredGroups)))
		for off := int64(0); off < s.size; off += groupSize {
			dev.submit(write(off+blockSize, blockSize))
		}
		if s.chance(50) { // its steps must not keep readable ranges locked
			s.startScrub()
			s.run(s.between(0, 100*time.Millisecond))
		}
		s.run(s.between(0, 2*time.Millisecond))
		for _, d := range dead {
			d.host.server.kill()
		}
		s.run(2 * time.Second)
		dev = s.replace(dev)

		var lost []*call
		for group := range block.GroupIndex(scatteredGroups) {
			k := dev.submit(read(int64(group)*groupSize, 4*blockSize))
			if slices.ContainsFunc(s.holders(group), func(d *disk) bool { return !slices.Contains(dead, d) }) {
				s.done(k)
			} else {
				lost = append(lost, k)
			}
		}
		s.waits(10*time.Second, lost...)

		for _, d := range dead {
			d.host.server.start()
		}
		s.until("all members are in", s.whole)
		s.reconnect(dev)
		s.done(lost...)
		s.unbroken(dev, 1)
		s.verify(dev)
		s.same()
	})
}

const scatteredGroups = 8

// scattered is a volume whose extent groups lie on different, overlapping sets of five servers.
func scattered(t *testing.T, seed uint64) (*sim, *device) {
	s := start(t, seed, setup{
		nodes: 5, replicas: 2 + int(seed%2), size: scatteredGroups * groupSize,
		moves: true, timeout: never, writeThrough: seed%3 == 0,
	})
	s.setPaused(true) // or the planner would gather them
	s.control.layout = func(group block.GroupIndex) (disks []string) {
		for i := range s.replicas {
			disks = append(disks, s.on((int(group)+i)%s.nodes).id.String())
		}
		return disks
	}
	dev := s.device("n1")
	for off := int64(0); off < s.size; off += groupSize {
		s.do(dev, write(off, 4*blockSize))
	}
	s.do(dev, flush())
	return s, dev
}

// replace abandons a client's requests and opens the next session of its attachment.
func (s *sim) replace(old *device) *device {
	s.t.Helper()
	d := s.startReplacing(old)
	s.connected(d)
	old.end()
	return d
}

// startReplacing is replace without the wait. The old client's writes may still take effect.
func (s *sim) startReplacing(old *device) *device {
	old.fail(errGone)
	d := s.stage(s.view().Attachment(s.id, old.node))
	d.name.session = old.name.session
	d.connect()
	return d
}

// A primary that reads without the lease of an unreachable replica must notice a successor that
// writes to that replica alone.
func TestNoStaleReadBesideALostExtentGroup(t *testing.T) {
	s, dev := scattered(t, 2) // extent group n is on servers n and n+1
	old, far := s.server, s.net.servers[1]
	s.net.servers[2].kill()
	s.leaves(s.on(2))
	s.net.cut(old, far)
	s.run(5 * time.Second)
	s.do(dev, read(0, blockSize))
	if !s.isIn(s.on(1)) {
		s.failf("the last replica of extent group 1 was marked out")
	}

	old.loseSight()
	s.net.isolate(old)
	s.turned = far
	next := s.stage(s.view().Attachment(s.id, dev.node))
	s.connected(next)
	s.do(next, write(0, blockSize))
	s.waits(10*time.Second, dev.submit(read(0, blockSize)))
}
