package cluster_test

import (
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// With four servers, three replicas and continuous writes, a node is drained, and then the
// primary's node dies permanently. Each time the volume is rebuilt on the other three, no request
// fails, and a returning node discards its old data.
func TestRebuildElsewhere(t *testing.T) {
	t.Parallel() // it mostly waits
	random := seeded(t)
	r := &racks{Cluster: rig.Start(t, rig.Spec{
		Servers:        4,
		Flags:          []string{"--rebuild-after", "4s"},
		BootstrapFlags: []string{"--extent-size", "256KiB"}, // six extent groups
	})}
	r.uris = volume(t, r.Servers[0], "v", "24MiB", "--replicas", "3", "--durability", "flush")
	l, c := newLoad(t, "v", r.uris, false), r.Follow(t, r.uris)
	stop := l.burden(c, random)
	<-time.After(300 * time.Millisecond) // let the load start

	drained := r.other(t)
	cli(t, r.Servers[0], "node", "drain", drained.Node)
	took := r.only(t, drained)
	t.Logf("%s had nothing any more after %v", drained.Node, took)
	cli(t, r.Servers[0], "node", "drain", drained.Node, "--undo")

	r.AwaitVoters(t)
	primary, witness := r.primary(t)
	primary.Kill()
	took = r.only(t, primary)
	t.Logf("%s was killed, and each part had three copies elsewhere after %v", primary.Node, took)
	_, longest := stop().between(time.Time{}, time.Now())
	t.Logf("longest answer %v", longest)
	l.judge(t, c, 0)

	ready(t, primary)
	service := api(t, witness)
	testkit.Eventually(t, time.Minute, primary.Node+" has forgotten what it had", func() bool {
		v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: r.uris.VolumeID()}})
		return err == nil && !slices.ContainsFunc(v.Replicas, func(m *metapb.Replica) bool { return m.MovedGeneration > 0 })
	})
	r.Servers = slices.DeleteFunc(r.Servers, func(s *cluster.Server) bool { return s == primary })
	r.identical(t)
}

// other is a server that holds replicas of the volume and is not its primary.
func (r *racks) other(t *testing.T) (found *cluster.Server) {
	t.Helper()
	primary, _ := r.primary(t)
	service := api(t, primary)
	testkit.Eventually(t, time.Minute, "there are other copies", func() bool {
		held := r.held(t, service)
		i := slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return s != primary && held[s.Node] > 0 })
		if i >= 0 {
			found = r.Servers[i]
		}
		return i >= 0
	})
	return found
}

// held counts the volume's extent groups on each node.
func (r *racks) held(t *testing.T, service metapb.MetadataClient) map[string]int64 {
	held := map[string]int64{}
	if v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: r.uris.VolumeID()}}); err == nil {
		for _, p := range v.Places {
			held[p.Node] += p.ExtentGroups
		}
	}
	return held
}

// only waits until a server has nothing of the volume, and all others have all of it.
func (r *racks) only(t *testing.T, without *cluster.Server) time.Duration {
	t.Helper()
	others := slices.DeleteFunc(slices.Clone(r.Servers), func(s *cluster.Server) bool { return s == without })
	service := api(t, others[0])
	return testkit.Eventually(t, time.Minute, "all but "+without.Node+" have everything", func() bool {
		held := r.held(t, service)
		return held[without.Node] == 0 && !slices.ContainsFunc(others, func(s *cluster.Server) bool { return held[s.Node] != 6 })
	})
}
