package cluster_test

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestRescueOfSnapshots(t *testing.T) {
	t.Parallel()
	s := rig.Start(t, siteSpec(1, rig.SmallestXFS)).Servers[0]
	for _, name := range []string{"deleted", "busy"} {
		c := connect(t, s, volume(t, s, name, "4MiB", "--replicas", "1"))
		writeNoise(t, c, 1, 0, 3*mib)
		cli(t, s, "snapshot", "create", name, "of-"+name)
		writeNoise(t, c, 2, 2*mib, 4*mib)
	}
	cli(t, s, "detach", "deleted")
	cli(t, s, "volume", "delete", "deleted")
	testkit.Check(t, s.PurgeDeleted(t.Context()))
	testkit.Eventually(t, time.Minute, "the deleted volume's image is retired", func() bool {
		return len(testkit.Must(filepath.Glob(s.Disks[0]+"/volumes/.base-*"))) == 1
	})
	s.Kill()
	for _, name := range []string{"of-deleted", "of-busy"} {
		file := filepath.Join(t.TempDir(), name)
		cli(t, s, "rescue", "assemble", name, file, s.Disks[0])
		sameBytes(t, name, bytesOfFile(t, file), slices.Concat(noise(1, 0, mib), noise(1, mib, mib), noise(1, 2*mib, mib), make([]byte, mib)))
	}
}
