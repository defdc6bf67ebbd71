package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// keepWriting writes and verifies blocks until stop is called. The connections do not reconnect,
// and never flush, so that a handover has something to sync.
func keepWriting(t *testing.T, all []*volumeUser) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var writers errgroup.Group
	for _, v := range all {
		writers.Go(func() error {
			pace, got := time.Tick(100*time.Millisecond), make([]byte, 4096)
			for i := uint64(0); ctx.Err() == nil; i++ {
				want := noise(i, 0, len(got))
				err := v.conn.write(0, want)
				<-pace
				if err = errors.Join(err, v.conn.read(0, got)); err != nil || !bytes.Equal(got, want) {
					return fmt.Errorf("volume %s through %s: write %d does not read back: %v", v.name, v.server.Node, i, err)
				}
			}
			return v.conn.disconnect()
		})
	}
	t.Cleanup(func() { _ = writers.Wait() })
	return func() {
		t.Helper()
		cancel()
		testkit.Check(t, writers.Wait())
	}
}

// primaryCounts counts, by primary, the volumes that are open and have all replicas in sync.
func primaryCounts(t *testing.T, service metapb.MetadataClient, all []*volumeUser) map[string]int {
	counts := map[string]int{}
	for _, u := range all {
		v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: u.name}})
		if err == nil && v.Grant.GetOpened() && !slices.ContainsFunc(v.Replicas, func(m *metapb.Replica) bool { return m.State != metapb.Replica_IN }) {
			counts[v.Grant.Node]++
		}
	}
	return counts
}

func TestPrimariesBalanceAfterRollingRestart(t *testing.T) {
	t.Parallel()
	r := startWithVolume(t, "24MiB", rig.Spec{})
	r.AwaitVoters(t)
	all := r.volumeUsers(t, 60)
	forAll(t, all, 8, func(v *volumeUser) error {
		if err := v.connect(); err != nil {
			return err
		}
		return errors.Join(v.use(mib), v.conn.disconnect())
	})
	for i, s := range r.Servers {
		entry := r.Servers[(i+1)%3] // a client cannot outlive the server that it is connected to
		service := api(t, entry)
		forAll(t, all, 8, func(v *volumeUser) error { return v.connectTo(entry) })
		stop := keepWriting(t, all)
		testkit.Check(t, s.Stop())
		ready(t, s)
		var n map[string]int
		pace := time.Tick(500 * time.Millisecond)
		took := testkit.Eventually(t, time.Minute, "replicas are in sync, and at the end primaries are balanced", func() bool {
			<-pace
			n = primaryCounts(t, service, all)
			return n["n1"]+n["n2"]+n["n3"] == len(all) && (i < 2 || min(n["n1"], n["n2"], n["n3"]) >= 18 && max(n["n1"], n["n2"], n["n3"]) <= 22)
		})
		t.Logf("%v after the restart of %s: %v", took, s.Node, n)
		stop()
	}
	forAll(t, all, 8, (*volumeUser).connect)
	forAll(t, all, 8, func(v *volumeUser) error { return errors.Join(v.verify(mib), v.conn.disconnect()) })
}

// connectTo connects through a server of the test's choice.
func (v *volumeUser) connectTo(s *cluster.Server) error {
	v.server = s
	return v.connect()
}

// Primaries return to their consumer's node or rack after its server restarts, unless an operator
// has moved them.
func TestPrimariesFollowConsumers(t *testing.T) {
	t.Parallel()
	r := startWithVolume(t, "24MiB", rig.Spec{})
	r.AwaitVoters(t)
	entry, near, service := r.Servers[0], r.Servers[2], api(t, r.Servers[0])
	_, err := service.RegisterConsumer(t.Context(), &metapb.Consumer{Name: "worker", Rack: near.Rack})
	testkit.Check(t, err)
	var all []*volumeUser
	for i, consumer := range []string{"worker", near.Node, near.Node} {
		v := &volumeUser{name: fmt.Sprint("v", i)}
		testkit.Check(t, entry.CreateVolume(t.Context(), v.name, "24MiB", "--replicas", "3"))
		v.uris, err = entry.Attach(t.Context(), v.name, "--node", consumer)
		testkit.Check(t, err)
		testkit.Check(t, v.connectTo(entry))
		testkit.Check(t, v.use(0))
		all = append(all, v)
	}
	if n := primaryCounts(t, service, all); n[near.Node] != 3 {
		t.Fatalf("the first primaries are %v", n)
	}
	stop := keepWriting(t, all)
	cli(t, entry, "volume", "move", all[2].name, "--to", "n2")
	testkit.Check(t, near.Stop())
	ready(t, near)
	took := testkit.Eventually(t, time.Minute, "the primaries return", func() bool { return primaryCounts(t, service, all[:2])[near.Node] == 2 })
	t.Logf("the primaries returned after %v", took)
	stop()
	if n := primaryCounts(t, service, all[2:]); n["n2"] != 1 {
		t.Errorf("the operator's move was undone: %v", n)
	}
}
