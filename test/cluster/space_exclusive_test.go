package cluster_test

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A snapshot's own files never change, but the space that it holds alone does.
func TestExclusiveSpaceOfSnapshot(t *testing.T) {
	t.Parallel()
	s := rig.Start(t, siteSpec(1, rig.SmallestXFS)).Servers[0]
	service, c := api(t, s), connect(t, s, volume(t, s, "v", "64MiB", "--replicas", "1"))
	holds := func(name string, want int64, when string) {
		t.Helper()
		took := testkit.Eventually(t, time.Minute, "the figure is right "+when, func() bool {
			v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
			return err == nil && v.Places[0].Used >= 32*mib && v.Places[0].Exclusive != nil && v.Places[0].GetExclusive()/mib == want/mib
		})
		t.Logf("%v %s", took, when)
	}
	writeNoise(t, c, 1, 0, 32*mib)
	holds("v", 32*mib, "after writing")
	cli(t, s, "snapshot", "create", "v", "first")
	holds("v", 0, "after a snapshot")
	writeNoise(t, c, 2, 0, 8*mib)
	cli(t, s, "snapshot", "create", "v", "second")
	writeNoise(t, c, 3, 0, 20*mib)
	holds("first", 8*mib, "after overwriting the source")
	cli(t, s, "snapshot", "delete", "second")
	holds("first", 20*mib, "after deleting a relative")
}
