package service

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// mate fakes another node's server for the leader's probes.
type mate struct {
	metapb.UnimplementedMetadataServer
	listener net.Listener
	server   *grpc.Server
	process  string
	asked    atomic.Int32
	hold     chan struct{} // nil: it answers at once
	resign   func(*metapb.HandOverRequest) error
	check    atomic.Pointer[replicaCheck] // nil: its snapshots are intact
}

func (p *mate) GetProgress(ctx context.Context, _ *metapb.GetProgressRequest) (*metapb.GetProgressResponse, error) {
	p.asked.Add(1)
	if p.hold != nil {
		select {
		case <-p.hold:
		case <-ctx.Done():
			return nil, ctx.Err() // an answer could still be in time
		}
	}
	return &metapb.GetProgressResponse{Process: p.process}, nil
}

func newMate(t *testing.T) *mate {
	t.Helper()
	l := loopback.Listen(t)
	p := &mate{listener: l, server: grpc.NewServer(), process: proc}
	metapb.RegisterMetadataServer(p.server, p)
	var served sync.WaitGroup
	served.Go(func() { _ = p.server.Serve(l) })
	t.Cleanup(func() { p.server.Stop(); served.Wait() })
	return p
}

// mates are nodes n1, n2, ... with a disk and a server each. Volume v has a replica on each, n2 is
// its primary, and n1 is the leader.
func mates(t *testing.T, count int) (w *world, disks []*metapb.Disk, all []*mate, volume string) {
	t.Helper()
	w, disks = clusterOf(t, count)
	for i, d := range disks {
		all = append(all, newMate(t))
		w.hear(d, all[i])
	}
	v := w.createReplicated("v", uint32(count))
	w.serve(v.Id, "n2", disks...).commit(disks...)
	return w, disks, all, v.Id
}

// hear has the server of a disk's node register.
func (w *world) hear(d *metapb.Disk, p *mate) {
	w.t.Helper()
	n := node("n" + d.Path[len("/disk"):])
	n.MetadataAddress, n.Rack = p.listener.Addr().String(), "r"+n.Name[1:]
	if _, err := w.RegisterNode(w.t.Context(), &metapb.RegisterNodeRequest{Node: n, Disks: []*metapb.Disk{d}}); err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) primary(id string) string {
	w.t.Helper()
	r, err := w.GetPrimary(w.t.Context(), &metapb.GetPrimaryRequest{VolumeId: id})
	testkit.Check(w.t, err)
	return r.Primary.Node
}

func (w *world) grant(id, node string) error {
	_, err := w.Grant(w.t.Context(), &metapb.GrantRequest{VolumeId: id, Node: node, Process: proc})
	return err
}

// When a node requests the volume, the leader probes its primary. A killed or frozen primary can
// then be replaced without waiting.
func TestDeadPrimaryIsNoticedAtOnce(t *testing.T) {
	for name, die := range map[string]func(*mate){
		"killed":  func(p *mate) { p.server.Stop() },
		"frozen":  func(p *mate) { p.hold = make(chan struct{}) },
		"another": func(p *mate) { p.process = block.NewUUID().String() },
	} {
		t.Run(name, func(t *testing.T) {
			w, _, all, v := mates(t, 3)
			if got := w.primary(v); got != "n2" || all[1].asked.Load() != 0 {
				t.Fatalf("%s is to serve, and n2 was asked %d times though it had just been heard of", got, all[1].asked.Load())
			}
			die(all[1])
			w.clock.pass(liveness.ProbeAfter)
			began := time.Now()
			if got := w.primary(v); got == "n2" {
				t.Error("the dead node is still to serve")
			}
			if took := time.Since(began); took > liveness.ProbeTimeout+300*time.Millisecond {
				t.Errorf("it took %v", took)
			}
			if err := w.grant(v, w.primary(v)); err != nil {
				t.Errorf("the node that is to serve: %v", err)
			}
		})
	}
}

// The replicas of a dead node do not resync, though its last heartbeat is recent.
func TestMarkOutRevealsADeadNode(t *testing.T) {
	t.Parallel()
	w, disks, all, v := mates(t, 3)
	p := w.serve(v, "n2", disks...)
	all[2].server.Stop()
	testkit.Check(t, p.markOut(disks[2], false))
	testkit.Succeeds(t, 10*time.Second, func() error {
		for _, d := range testkit.Must(w.ListDisks(t.Context(), &metapb.ListDisksRequest{})).GetDisks() {
			if (d.GetImpairment() == metapb.Disk_UNREACHABLE) != (d.GetNode() == "n3") {
				return errors.New("only the disk of n3 should be unreachable")
			}
		}
		return nil
	})
	w.wantCauses("NodeUnreachable 1/0")
	w.beat(disks...)
	w.wantCauses("Resync 1/0")
}

// A server that did not reach the primary need not wait until that counts as silent.
func TestWhoDidNotReachThePrimaryTakesItsPlace(t *testing.T) {
	t.Parallel()
	w, _, all, v := mates(t, 2)
	all[1].server.Stop()
	w.clock.pass(liveness.TakeoverProbeAfter)
	if got := w.primary(v); got != "n2" {
		t.Errorf("%s is to serve, though n2 had just been heard of", got)
	}
	if err := w.grant(v, "n1"); err != nil {
		t.Error(err)
	}
}

// A live primary keeps its volume however long it was silent. Concurrent callers share one probe.
func TestLivingPrimaryIsAskedOnce(t *testing.T) {
	t.Parallel()
	w, _, all, v := mates(t, 2)
	all[1].hold = make(chan struct{})
	w.clock.pass(liveness.ProbeAfter)
	var callers sync.WaitGroup
	for range 20 {
		callers.Go(func() {
			if got := w.primary(v); got != "n2" {
				t.Errorf("%s is to serve", got)
			}
		})
	}
	for all[1].asked.Load() == 0 {
		time.Sleep(time.Millisecond)
	}
	close(all[1].hold)
	callers.Wait()
	if err := w.grant(v, "n1"); !errors.Is(err, block.ErrInUse) {
		t.Errorf("another took the volume: %v", err)
	}
	if n := all[1].asked.Load(); n != 1 {
		t.Errorf("it was asked %d times", n)
	}
}

// A new leader allows a grace period before replicas are marked out, but does not send clients to a
// dead primary during it.
func TestNewLeaderAsksAtOnce(t *testing.T) {
	t.Parallel()
	w, _, all, v := mates(t, 2)
	all[1].server.Stop()
	w.restart()
	if got := w.primary(v); got != "n1" {
		t.Errorf("%s is to serve", got)
	}
	if err := w.grant(v, "n1"); err != nil {
		t.Error(err)
	}
}

// A node named as the next primary is not refused because the previous one has since resumed.
func TestWhoWasNamedMayServe(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 2)
	all[1].hold = make(chan struct{})
	w.clock.pass(liveness.ProbeAfter)
	if got := w.primary(v); got != "n1" {
		t.Fatalf("%s is to serve", got)
	}
	close(all[1].hold)
	w.hear(d[1], all[1])
	if got := w.primary(v); got != "n1" {
		t.Errorf("%s is to serve right after the frozen one woke up", got)
	}
	if err := w.grant(v, "n1"); err != nil {
		t.Error(err)
	}
	w.clock.pass(yieldUntil)
	if err := w.grant(v, "n2"); !errors.Is(err, block.ErrInUse) {
		t.Errorf("the one before it took the volume back: %v", err)
	}
}

// H87: a node with a buffered disk that uses a volume does not serve it while another can.
func TestH87ServedElsewhereThanUsed(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 2)
	d[1].IoMode = "buffered"
	w.hear(d[1], all[1])
	if got := w.attach("v", "n2").Endpoints[0].Node; got != "n2" {
		t.Errorf("a program of n2 uses the volume, and %s is to serve it", got)
	}
	if got := w.attachAs(&metapb.AttachRequest{Volume: byName("v"), Node: "n2", Device: true}).Endpoints[0].Node; got != "n1" {
		t.Errorf("n2 uses the volume, and %s is to serve it", got)
	}
	if err := w.grant(v, "n1"); err != nil {
		t.Error(err)
	}
	w.clock.pass(time.Minute)
	w.hear(d[1], all[1])
	if got := w.primary(v); got != "n2" {
		t.Errorf("with nobody else %s is to serve", got)
	}
}

// A volume without data can be served by any node that has a disk, and by no other.
func TestPrimaryOfAVolumeWithoutData(t *testing.T) {
	w := newWorld(t)
	w.register("n1", disk(1, gib))
	v := w.create("v", gib/2)
	if got := w.primary(v.Id); got != "n1" {
		t.Errorf("%s is to serve", got)
	}
	w.register("n1")
	ctx, cancel := contextFor(t, 300*time.Millisecond)
	defer cancel()
	if _, err := w.GetPrimary(ctx, &metapb.GetPrimaryRequest{VolumeId: v.Id}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("without a disk: %v", err)
	}
	if _, err := w.GetPrimary(t.Context(), &metapb.GetPrimaryRequest{VolumeId: block.NewUUID().String()}); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("a volume that never was: %v", err)
	}
}
