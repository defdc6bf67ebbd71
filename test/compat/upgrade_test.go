package compat

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// populated is a cluster with data that the release wrote. n3 is stopped, and its replicas of the
// replicated volumes that are writable are out.
type populated struct {
	*testCluster
	random *rand.Rand

	flush, through  *volume // by durability
	snapshot, clone *volume
	relayed         *volume
	// idle and single are not written during the upgrade, so no write can hide lost data. single
	// has one replica, so no resync can hide it either.
	idle, single *volume
	all          []*volume

	level9  *level9
	level10 *level10
	level11 *level11
	level12 *level12
}

// raftStore is where the new binary finds the release's metadata.
type raftStore int

const (
	inRaftSnapshot raftStore = iota
	inRaftLog                // the servers have no snapshot, so the new binary replays every command
)

func populate(t *testing.T, released *build, store raftStore) *populated {
	flags := []string{"--extent-size", fmt.Sprint(extentSize)}
	if released.hasLevel11(t) {
		flags = append(flags, "--initial-delete-retention", deleteRetention.String())
	}
	p := &populated{random: seeded(t), testCluster: newCluster(t, released, flags...)}
	n1, n3 := p.servers[0], p.servers[2]
	p.flush, p.through = p.create(t, "flush"), p.create(t, "through", "--durability", "write-through")
	p.relayed, p.idle = p.create(t, "relayed"), p.create(t, "idle", "--block-size", "512")
	p.single = p.create(t, "single", "--replicas", "1", "--access", "rack", "--rack", n3.Rack)
	p.all = []*volume{p.flush, p.through, p.relayed, p.idle, p.single}
	for _, v := range p.all {
		v.write(t, n3, p.random, 2*groupSize)
		v.waitInSync(t)
	}
	p.snapshot = p.flush.snapshot(t, "snapshot")
	p.clone = p.snapshot.clone(t, "clone")
	p.all = append(p.all, p.snapshot, p.clone)
	if store == inRaftSnapshot {
		p.populateFromLevel10(t) // before level 9, so that the metadata backup has it too
	}
	p.level9 = p.populateLevel9(t)
	if store == inRaftSnapshot {
		p.forceRaftSnapshot(t, p.servers...)
	} else {
		p.populateFromLevel10(t)
	}

	// n3 misses overwrites and a new extent group. The last group stays unallocated.
	testkit.Check(t, n3.Stop())
	for _, v := range []*volume{p.flush, p.through, p.relayed, p.idle, p.clone} {
		v.write(t, n1, p.random, 3*groupSize)
		p.requireOut(t, v)
	}
	p.all = append(p.all, p.idle.snapshot(t, "degraded-snapshot"))
	return p
}

// populateFromLevel10 lets the backup schedules of levels 10 and 11 wait for the same minute.
func (p *populated) populateFromLevel10(t *testing.T) {
	p.level11 = p.populateLevel11(t)
	p.level12 = p.populateLevel12(t)
	p.level10 = p.populateLevel10(t)
	p.level11.finish(t)
}

func (p *populated) requireOut(t *testing.T, v *volume) {
	t.Helper()
	if !slices.Contains(v.replicas(t, metapb.Replica_OUT), p.servers[2]) {
		t.Fatalf("the replica of %s on n3 is not out", v.name)
	}
}

var hasRaftSnapshot = regexp.MustCompile(`(?m)^gabion_raft_snapshot_index [1-9]`)

// forceRaftSnapshot fills the Raft log until each server has taken a snapshot of the metadata, so
// that the new binary has to read both a snapshot and a log.
func (c *testCluster) forceRaftSnapshot(t *testing.T, servers ...*cluster.Server) {
	ctx := bounded(t)
	for _, s := range servers {
		for !hasRaftSnapshot.MatchString(scrape(t, s)) {
			var calls errgroup.Group
			calls.SetLimit(256)
			for i := range 512 {
				calls.Go(func() error {
					// Only a command that changes something is logged.
					_, err := c.api.RegisterConsumer(ctx, &metapb.Consumer{Name: "filler", Rack: fmt.Sprint("rack", i)})
					return err
				})
			}
			testkit.Check(t, calls.Wait())
		}
	}
}

// One server at a time is upgraded under load. No request fails and no byte is wrong.
func TestRollingUpgrade(t *testing.T) {
	inParallel(t, []*build{newest}, func(t *testing.T, released *build) {
		p := populate(t, released, inRaftSnapshot)
		n1, n2, n3 := p.servers[0], p.servers[1], p.servers[2]
		loads := []*load{
			p.flush.startLoad(t, p.flush.follow(t, n1, n2, n3), p.random),
			p.through.startLoad(t, p.through.follow(t, n2, n3, n1), p.random),
			p.clone.startLoad(t, p.clone.follow(t, n1, n3, n2), p.random),
		}
		progress := func() {
			for _, l := range loads {
				l.progress(t)
			}
		}
		progress()
		backups := p.startSchedule(t)
		p.upgrade(t, n3) // released primaries resync new replicas
		p.single.verify(t)
		p.checkMixed(t, n1, n3)
		backups.checkMixed(t)
		progress()

		p.upgradePrimary(t, n1, n3)
		// Restarting the last released server also ensures that an upgraded one leads Raft.
		p.resyncReleasedReplica(t, n2, n3)
		p.restartFollower(t, n1, n3)
		p.checkMixed(t, n2, n1)
		backups.checkMixed(t)
		progress()

		p.upgradePrimary(t, n2, n3)
		p.waitCurrentLevel(t)
		for _, l := range loads {
			l.stop(t)
		}
		p.checkNewRecords(t)
		backups.checkUpgraded(t)
		p.checkUpgraded(t)
	})
}

// upgradePrimary upgrades a server while it is a primary, also for a plain client of relay.
func (p *populated) upgradePrimary(t *testing.T, s, relay *cluster.Server) {
	p.flush.move(t, s)
	p.relayed.move(t, s)
	plain := p.relayed.startLoad(t, p.relayed.dial(t, relay), p.random)
	plain.progress(t)
	p.waitReady(t)
	p.upgrade(t, s)
	plain.stop(t)
}

// restartFollower restarts the one of two upgraded servers that does not lead Raft. It then
// registers with an upgraded leader, which must log nothing that a released voter cannot apply.
func (p *populated) restartFollower(t *testing.T, a, b *cluster.Server) {
	p.waitReady(t)
	status, err := p.api.GetStatus(bounded(t), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	t.Log("the Raft leader is", status.GetLeader())
	if status.GetLeader() == a.Node {
		a = b
	}
	p.upgrade(t, a)
}

// checkMixed relays both kinds of client from a released server to an upgraded primary and the
// other way round. It hands the volume over in both directions, and has each primary take a
// snapshot and allocate a new volume.
func (p *populated) checkMixed(t *testing.T, old, upgraded *cluster.Server) {
	v := p.relayed
	for _, pair := range [][2]*cluster.Server{{old, upgraded}, {upgraded, old}} {
		relay, primary := pair[0], pair[1]
		t.Logf("%s relays to %s; %s is upgraded", relay.Node, primary.Node, upgraded.Node)
		v.move(t, primary)
		v.startLoad(t, v.follow(t, relay), p.random).stop(t)
		plain := v.startLoad(t, v.dial(t, relay), p.random)
		plain.progress(t)
		if node := v.state(t).GetGrant().GetNode(); node != primary.Node {
			t.Fatalf("%s did not relay to %s: the primary is now %q", relay.Node, primary.Node, node)
		}
		v.move(t, relay)
		plain.progress(t)
		v.move(t, primary)
		plain.stop(t)
		v.verifyAt(t, relay)

		suffix := "-" + relay.Node + "-" + primary.Node
		fresh := p.create(t, "volume"+suffix, "--rack", primary.Rack)
		fresh.write(t, primary, p.random, volumeSize)
		p.all = append(p.all, fresh, v.snapshot(t, "snapshot"+suffix))
	}
}

// resyncReleasedReplica restarts a server without upgrading it, so that an upgraded primary has to
// resync its replica.
func (p *populated) resyncReleasedReplica(t *testing.T, old, upgraded *cluster.Server) {
	t.Log("restarting", old.Node)
	p.relayed.move(t, upgraded)
	p.waitReady(t)
	testkit.Check(t, old.Stop())
	p.relayed.write(t, upgraded, p.random, volumeSize)
	testkit.Check(t, old.Start(t.Context()))
	p.waitReady(t)
	p.relayed.verify(t)
}

// checkUpgraded restores the release's snapshot and verifies all data.
func (p *populated) checkUpgraded(t *testing.T) {
	restored := p.snapshot.clone(t, "restored")
	restored.write(t, p.servers[0], p.random, volumeSize)
	for _, v := range append(p.all, restored) {
		v.verify(t)
	}
	t.Logf("verified every replica of %d volumes and snapshots", len(p.all)+1)
	p.deleteReleasedSnapshot(t, restored)
	p.level11.check(t)
	p.level12.check(t)
	p.level10.check(t)
	p.level9.check(t)
}

// An old release stops, and all its servers start from the new binary. Data without checksums gains
// them. TestRollingUpgrade reads the same state of the newest release.
func TestUpgradeAfterAFullStop(t *testing.T) {
	inParallel(t, oldReleases(), func(t *testing.T, released *build) {
		p := populate(t, released, inRaftSnapshot)
		older := p.withoutChecksums(t)
		p.stopAndUpgrade(t)
		older.requireChecksums(t)
		p.checkUpgraded(t)
	})
}

// The released servers are killed with unflushed writes, and all start again from the new binary.
// No released server is left to repair what the new binary cannot read, and the replicas that are
// out are resynced from the write-intent bitmaps that the release wrote.
func TestUpgradeAfterCrash(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		p := populate(t, released, inRaftLog)
		n1, n2, n3 := p.servers[0], p.servers[1], p.servers[2]
		if p.level11 != nil {
			p.level11.chains.fillJournal(t)
		}
		data := make([]byte, groupSize)
		w := p.flush.log.Write(groupSize/2, groupSize, false)
		w.Fill(data)
		_, err := p.flush.dial(t, n1).WriteAt(data, groupSize/2)
		testkit.Check(t, err)
		w.Acked()
		if hasRaftSnapshot.MatchString(scrape(t, n1)) {
			t.Error("the release has taken a snapshot, so its older commands are not replayed")
		}
		n1.Kill()
		n2.Kill()

		p.startCurrent(t, n1, n2)
		p.level10.checkStamp(t) // while n3 cannot report the stamp again
		p.idle.verifyAt(t, n1)
		p.requireOut(t, p.idle)
		p.startCurrent(t, n3)
		p.waitReady(t) // also resyncs the volumes that no client has opened since the crash
		p.waitCurrentLevel(t)
		p.checkUpgraded(t)
	})
}
