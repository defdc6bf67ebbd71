package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Steps for scenarios. Requests are in device.go, and faults in host.go and server.go.

// restart starts a process after the last one ended.
func (s *sim) restart() { s.server.start() }

// killed and powerCut end the process, or the host, and start it again.
func (s *sim) killed() {
	s.server.kill()
	s.restart()
}

func (s *sim) powerCut() {
	s.server.cutPower()
	s.restart()
}

// do submits requests and waits until all are answered without an error.
func (s *sim) do(d *device, calls ...*call) {
	s.t.Helper()
	for _, k := range calls {
		d.submit(k)
	}
	s.done(calls...)
}

// done waits for answers without an error.
func (s *sim) done(calls ...*call) {
	s.t.Helper()
	for _, k := range calls {
		s.until(k.String()+" is answered", func() bool { return k.done })
		if k.err != nil {
			s.failf("%s: %v", k, k.err)
		}
	}
}

// waits lets d pass and makes sure that none of the requests is answered.
func (s *sim) waits(d time.Duration, calls ...*call) {
	s.t.Helper()
	s.run(d)
	for _, k := range calls {
		if k.done {
			s.failf("%s was answered (%v); it has to wait", k, k.err)
		}
	}
}

// shows fails unless a write's first block holds that write's data, now and from now on.
func (s *sim) shows(d *device, k *call) {
	s.t.Helper()
	s.do(d, read(k.off, grain))
	if got := s.log.Allowed(k.off); len(got) != 1 || got[0] != k.write.Count() {
		s.failf("the block at %d shows write %v, not %d", k.off, got, k.write.Count())
	}
}

// broken waits until a device was refused for good, for this reason.
func (s *sim) broken(d *device, reason error) {
	s.t.Helper()
	s.until("the device is refused for good", func() bool { return d.broken != nil })
	if !errors.Is(d.broken, reason) {
		s.failf("the device was refused with %v, not %v", d.broken, reason)
	}
}

// afresh waits until a device is refused for lost data, then restages its attachment until it is
// served.
func (s *sim) afresh(d *device) *device {
	s.t.Helper()
	if d.broken == nil {
		d.connect()
	}
	s.broken(d, block.ErrCacheLost)
	for tries := 0; d.broken != nil; tries++ {
		if tries == 10 {
			s.failf("every new device is refused: %v", d.broken)
		}
		s.learn()
		d.end()
		d = s.stage(s.view().Attachment(s.id, d.node))
		s.back(d)
	}
	return d
}

// back waits until a device is served, or refused.
func (s *sim) back(d *device) {
	s.t.Helper()
	s.until("the device is served or refused", func() bool { return d.broken != nil || d.pick(nil) != nil })
}

// unbroken fails if a device was refused or the cache epoch is not e.
func (s *sim) unbroken(d *device, e block.CacheEpoch) {
	s.t.Helper()
	if d.broken != nil || s.epoch() != e || d.errors > 0 {
		s.failf("cache epoch %d instead of %d, %d errors, device: %v", s.epoch(), e, d.errors, d.broken)
	}
}

// verify reads everything through a device.
func (s *sim) verify(d *device) {
	s.t.Helper()
	const chunk = 256 << 10
	size := s.volume().Size
	for off := int64(0); off < size; off += chunk {
		s.do(d, read(off, min(chunk, size-off)))
	}
}

// status returns the status of the open volume's core.
func (s *sim) status() core.VolumeStatus {
	if v := s.primary().find(s.id); v != nil && v.core != nil {
		return v.core.Status()
	}
	return core.VolumeStatus{}
}

// on is the first disk of a node; the volume's primary is on node 0.
func (s *sim) on(node int) *disk { return s.net.servers[node].host.disks[0] }

// allocate writes and flushes the first block of a new extent group, and places the group on the
// given disks. It pauses rebalancing, which would gather the volume on one set of disks.
func (s *sim) allocate(d *device, group block.GroupIndex, disks ...*disk) {
	s.t.Helper()
	s.setPaused(true)
	s.control.layout = func(block.GroupIndex) []string { return idsOf(disks) }
	s.do(d, write(int64(group)*groupSize, blockSize), flush())
	s.control.layout = nil
}

func idsOf(disks []*disk) (ids []string) {
	for _, d := range disks {
		ids = append(ids, d.id.String())
	}
	return ids
}

// mark starts or cancels moving data off disks.
func (s *sim) mark(m metapb.MarkDisks_Mark, disks ...*disk) {
	s.t.Helper()
	for _, d := range disks {
		s.tracef("disk %d: marked %s", d.n, m)
	}
	c := &metapb.MarkDisks{Mark: m, Disks: idsOf(disks)}
	s.must("mark", &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: c}})
}

// trySet changes the volume's wanted policy and does not wait. The setup keeps the weakest
// guarantees that the volume has had, since a primary may act on an outdated policy.
func (s *sim) trySet(changes *metapb.Policy) error {
	s.tracef("operator: set replicas %d, %s, %s, %s, type %q", changes.Replicas, changes.Durability, changes.OnFull, changes.Spread, changes.DiskType)
	if isWriteThrough(s.volume()) && s.epoch() == s.epochKnown {
		s.log.Flush().Acked() // the writes acknowledged so far stay durable under any later policy
	}
	err := s.control.apply("set", &metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{
		VolumeId: s.id.String(), Changes: changes,
	}}}).Err
	p := s.volume().Wanted()
	s.replicas = min(s.replicas, int(p.Replicas))
	s.writeThrough = s.writeThrough && p.Durability == metapb.Policy_WRITE_THROUGH
	s.errorOnFull = s.errorOnFull || p.OnFull == metapb.Policy_ERROR
	return err
}

// order proposes a move of the volume in place of the planner. Nil cancels the current one.
func (s *sim) order(m *metapb.Move) {
	change := &metapb.VolumeMove{VolumeId: s.id.String(), Move: m}
	if m != nil { // as the planner does
		change.Version = s.volume().GetVersion()
	}
	s.control.order(&metapb.PlanMoves{Moves: []*metapb.VolumeMove{change}}, func() {})
}

func (s *sim) cordon(n *server, cordoned bool) {
	s.t.Helper()
	s.tracef("operator: cordon %s: %t", n.node, cordoned)
	s.must("cordon", &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: n.node, Cordoned: cordoned}}})
}

// setPaused pauses or resumes rebalancing.
func (s *sim) setPaused(paused bool) {
	s.t.Helper()
	s.tracef("operator: pause: %t", paused)
	s.must("pause", &metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: &paused}}})
}

// forgotten waits until every working disk has discarded the extent groups that moved off it.
func (s *sim) forgotten() {
	s.t.Helper()
	s.until("nothing is left over", func() bool {
		return !slices.ContainsFunc(s.view().ReplicaRecords(s.id), func(m *metapb.Replica) bool {
			return m.MovedGeneration > 0 && !s.net.disk(diskID(m.DiskId)).broken
		})
	})
}

// leaves waits until a disk's replica is marked out.
func (s *sim) leaves(d *disk) {
	s.t.Helper()
	s.until(fmt.Sprintf("disk %d is out", d.n), func() bool { return !s.isIn(d) })
}

// joins waits until a disk's replica is marked in.
func (s *sim) joins(d *disk) {
	s.t.Helper()
	s.until(fmt.Sprintf("disk %d is in", d.n), func() bool { return s.isIn(d) })
}

// rejoins starts the server of a disk, and returns how many blocks its resync compares. It checks the
// replicas at once, because a patrol may follow and hide a difference.
func (s *sim) rejoins(d *disk) (compared int) {
	s.t.Helper()
	s.leaves(d)
	d.compared = 0
	d.host.server.start()
	s.joins(d)
	if err := s.alike(); err != nil {
		s.failf("when disk %d was marked in: %v", d.n, err)
	}
	return int(d.compared)
}

// catchesUp waits until a disk's replica is resyncing.
func (s *sim) catchesUp(d *disk) {
	s.t.Helper()
	s.until(fmt.Sprintf("disk %d catches up", d.n), func() bool {
		return slices.ContainsFunc(s.status().Replicas, func(m core.ReplicaStatus) bool {
			return m.Disk == d.id && m.State == core.StateResyncing
		})
	})
}

// same waits until all replicas are in sync and idle, then compares their files with each other and
// with the expected contents.
func (s *sim) same() {
	s.t.Helper()
	s.until("all members are in", s.whole)
	s.run(40 * time.Second)
	if err := s.alike(); err != nil {
		s.failf("at rest: %v", err)
	}
	if err := s.log.Verify(s, s.volume().Size); err != nil {
		s.failf("the files: %v", err)
	}
}
