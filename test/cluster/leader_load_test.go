package cluster_test

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// fleet is a cluster of servers on plain directories, in the racks r1, r2 and r3 in turn.
type fleet struct {
	*rig.Cluster
	api     *client.Client
	volumes int // created so far
}

// newFleet starts n servers with the given flags.
func newFleet(t *testing.T, n int, flags ...string) *fleet {
	t.Helper()
	c := rig.Start(t, rig.Spec{Servers: n, Racks: "r1 r2 r3", Flags: flags})
	return &fleet{Cluster: c, api: metadataOf(t, c.Servers[0])}
}

func (f *fleet) create(ctx context.Context, number int) (*metapb.Volume, error) {
	return f.api.CreateVolume(ctx, &metapb.CreateVolumeRequest{Name: fmt.Sprint("v", number), Size: mib, Policy: &metapb.Policy{Replicas: 1}})
}

// createAll creates n volumes, a number of them at once.
func (f *fleet) createAll(t *testing.T, n, atOnce int) {
	t.Helper()
	calls, ctx := errgroup.WithContext(t.Context())
	calls.SetLimit(atOnce)
	for range n {
		f.volumes++
		number := f.volumes
		calls.Go(func() error {
			_, err := f.create(ctx, number)
			return err
		})
	}
	testkit.Check(t, calls.Wait())
}

// awaitEvents returns when a server has handled all earlier events: it must confirm the resize of a
// closed volume, which it learns of from a later one. The server has no volume afterwards.
func (f *fleet) awaitEvents(t *testing.T, s *cluster.Server) {
	t.Helper()
	f.volumes++
	v, err := f.create(t.Context(), f.volumes)
	testkit.Check(t, err)
	testkit.Check(t, grant(t.Context(), f.api, v.GetId(), s.Node))
	ref := &metapb.VolumeRef{Id: v.GetId()}
	_, err = f.api.ResizeVolume(t.Context(), &metapb.ResizeVolumeRequest{Volume: ref, Size: 2 * mib})
	testkit.Check(t, err)
	_, err = f.api.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: ref})
	testkit.Check(t, err)
}

// reads returns how many linearizable reads the leader serves during an action. It counts on
// several servers, any of which may lead.
func (f *fleet) reads(t *testing.T, counting []*cluster.Server, action func()) (n int) {
	t.Helper()
	for _, s := range counting {
		arm(t, s, `{"point":"metadata.read"}`)
	}
	action()
	for _, s := range counting {
		n += hits(t, s)
		disarm(t, s)
	}
	return n
}

// A new volume costs the leader one read, however many servers there are. The restart of a server
// without volumes costs a few, however many volumes there are.
func TestLeaderReadsAreConstant(t *testing.T) {
	t.Parallel()
	const (
		volumes   = 400
		perServer = 60 // awaitEvents takes about 15; the rest is for retries
		perStart  = 30
	)
	f := newFleet(t, 5, "--fault-injection")
	n := f.reads(t, f.Servers, func() {
		f.createAll(t, volumes, 8)
		for _, s := range f.Servers {
			f.awaitEvents(t, s)
		}
	})
	t.Logf("%d reads for %d new volumes on %d servers", n, volumes, len(f.Servers))
	if limit := volumes + perServer*len(f.Servers); n > limit {
		t.Errorf("creating %d volumes took %d reads, want at most %d", volumes, n, limit)
	}

	leader := statusOf(t, f.Servers[0]).Leader
	i := 1 + slices.IndexFunc(f.Servers[1:], func(s *cluster.Server) bool { return s.Node != leader })
	empty := f.Servers[i]
	testkit.Check(t, empty.Stop())
	n = f.reads(t, slices.Concat(f.Servers[:i], f.Servers[i+1:]), func() {
		ready(t, empty)
		f.awaitEvents(t, empty)
	})
	t.Logf("%d reads for a restart beside %d volumes", n, volumes)
	if limit := perStart + perServer; n > limit {
		t.Errorf("restarting a server without volumes took %d reads, want at most %d", n, limit)
	}
}

// 50 servers create 5,000 volumes, 50 at a time, without an election. GABION_SERVERS sets another
// number of servers, and scales the others with it.
func TestManyServersCreateWithoutElection(t *testing.T) {
	if !soak {
		t.Skip("set GABION_SOAK=1")
	}
	servers, err := strconv.Atoi(cmp.Or(os.Getenv("GABION_SERVERS"), "50"))
	if err != nil || servers < 3 {
		t.Fatal("GABION_SERVERS must be a number of at least 3")
	}
	volumes := 100 * servers
	f := newFleet(t, servers)
	f.AwaitVoters(t)
	before, err := f.api.GetStatus(t.Context(), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	leader := f.Servers[slices.IndexFunc(f.Servers, func(s *cluster.Server) bool { return s.Node == before.GetLeader() })]
	t.Logf("idle leader of %d servers and no volumes: %v of CPU per second", servers, idleCPU(t, leader))

	began, spent := time.Now(), testkit.Must(cluster.CPUTime(leader.PID()))
	f.createAll(t, volumes, servers)
	t.Logf("created %d volumes in %v, with %v of the leader's CPU",
		volumes, time.Since(began).Round(time.Millisecond), testkit.Must(cluster.CPUTime(leader.PID()))-spent)
	for _, s := range f.Servers {
		f.awaitEvents(t, s)
	}
	t.Logf("idle leader of %d servers and %d volumes: %v of CPU per second", servers, volumes, idleCPU(t, leader))

	after, err := f.api.GetStatus(t.Context(), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	if after.GetVolumes() != int64(volumes) {
		t.Errorf("the cluster has %d volumes, want %d", after.GetVolumes(), volumes)
	}
	for _, s := range f.Servers {
		if term := uint64(metric(t, s, "gabion_raft_term")); term != before.GetTerm() {
			t.Errorf("%s went from Raft term %d to %d", s.Node, before.GetTerm(), term)
		}
	}
}

// idleCPU measures a server's CPU time per second.
func idleCPU(t *testing.T, s *cluster.Server) time.Duration {
	t.Helper()
	const seconds = 20
	before := testkit.Must(cluster.CPUTime(s.PID()))
	<-time.After(seconds * time.Second) // the measured interval
	return (testkit.Must(cluster.CPUTime(s.PID())) - before) / seconds
}
