package service

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Resize, detach and snapshot share the message for a wait that timed out.
func TestTimeoutNamesCause(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	v := w.createReplicated("v", 2)
	w.serve(v.Id, "n1", d...).commit(d...)
	blames := func(words ...string) {
		t.Helper()
		err := w.service.confirmer.unconfirmed(w.service.store.view(), testkit.Must(metapb.ParseVolumeID("id", v.Id)), "it is to grow", context.DeadlineExceeded)
		wantError(t, err, block.ErrUnavailable, words...)
	}
	blames(`node "n1" has not confirmed`, "is up and reports no problem")
	d[1].State, d[1].Available = metapb.Disk_FULL, 0
	w.beat(d[1])
	blames(`n2:/disk2 (d0020000) is full`)
	w.complain("n1", &metapb.Condition{Object: "volume v", Problem: "A disk hangs."})
	blames("A disk hangs.")
	d[1].State = metapb.Disk_FAILED
	w.beat(d[1])
	blames(`n2:/disk2 (d0020000) has failed`)
	w.clock.pass(time.Minute)
	blames("that node is down")
	w.beat(d[0])
	blames(`waits for a replica: node "n2"`, "is down")
	w.service.stop()
	blames("this metadata server is stopping")
}

// A server that does not lead gets no heartbeats: it must neither wait nor blame the primary.
func TestWaitEndsWithLeadership(t *testing.T) {
	t.Parallel()
	n1, n2, _, end := threeVoters(t)
	defer end()
	s := n1.service
	if s.store.leads() {
		s = n2.service
	}
	ctx, cancel := contextFor(t, defaultDeadline)
	defer cancel()
	v, err := s.confirmer.awaitPrimary(ctx, block.VolumeID{}, func(*metadata.View) bool { return false })
	wantError(t, ctx.Err(), nil)
	wantError(t, s.confirmer.unconfirmed(v, block.VolumeID{}, "it is to grow", err), block.ErrUnavailable, "lost its leader")
}

func TestMoveTimeoutNamesPrimary(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) {
		c.HandOver = func(context.Context, block.VolumeID, string) error { return context.DeadlineExceeded }
	})
	err := w.service.peers.askToHandOver(t.Context(), &metapb.Node{Name: "n7", MetadataAddress: w.listen.Addr().String()}, &metapb.HandOverRequest{VolumeId: proc})
	if wantError(t, err, block.ErrUnknown, `node "n7" did not finish`); errors.Is(err, context.DeadlineExceeded) {
		t.Error("clients would take it for their own deadline")
	}
}

func TestSnapshotRefusalNamesCause(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	p := w.serve(w.create("db", gib).Id, "n1", d...)
	p.commit(d...)
	ctx, cancel := contextFor(t, time.Hour)
	defer cancel()
	call := w.creating(ctx, snapshotOf("db", "s"))
	p.asked()
	w.reportLimits(d, gib/2)
	select {
	case a := <-call:
		wantError(t, a.err, block.ErrTooLarge, "add a disk with XFS")
	case <-time.After(defaultDeadline):
		t.Fatal("the call waits for a snapshot that the disk cannot make")
	}
	w.reportLimits(d, gib)
	d[0].State, d[0].Reflink = metapb.Disk_FAILED, false
	w.beat(d...)
	wantError(t, second(w.CutVolume(ctx, snapshotOf("db", "s"))), block.ErrPrecondition, "which has failed")
}

func TestStatusNamesObstacleToRecovery(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	p := w.serve(w.createReplicated("v", 2).Id, "n1", d[:2]...)
	p.commit(d[:2]...)
	d[1].State, d[2].State = metapb.Disk_FAILED, metapb.Disk_FULL
	w.beat(d...)
	wantError(t, p.markOut(d[1], false), nil)
	says(t, w.status(), "volume v", "cannot resync", "gabion disk replace "+d[1].Id)
	w.drain(&metapb.DrainRequest{Node: "n2"})
	says(t, w.status(), "volume v", "degraded", "add disks to node n3")
	d[0].State, d[2].State = metapb.Disk_FAILED, metapb.Disk_ONLINE
	w.beat(d...)
	says(t, w.status(), "disk "+d[1].Id, "no reachable in-sync replica to copy from")
}

// No primary has marked the failed replica of a closed volume out. The snapshot must be recorded,
// because that opens the volume.
func TestSnapshotBesideAFailedDisk(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.serve(w.createReplicated("v", 3).Id, "n1", d...).commit(d...)
	d[2].State, d[2].Reflink = metapb.Disk_FAILED, false
	w.beat(d...)
	ctx, cancel := contextFor(t, 2*time.Second)
	defer cancel()
	_, err := w.CutVolume(ctx, snapshotOf("v", "s")) // it times out, since there is no real primary
	if _, missing := w.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "s"}}); missing != nil {
		t.Errorf("the snapshot was not recorded: %v", err)
	}
}
