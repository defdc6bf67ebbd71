package cluster_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestOutageIsToldByClaim(t *testing.T) {
	t.Parallel() // it mostly waits for votes, and for a server to count as down
	c := rig.Start(t, rig.Spec{})
	n1 := c.Servers[0]
	testkit.Must(api(t, n1).CreateVolume(t.Context(), &metapb.CreateVolumeRequest{
		Name: "pvc-1", Size: mib, Policy: &metapb.Policy{Replicas: 3}, Racks: []string{n1.Rack}, Claim: &metapb.Claim{Namespace: "shop", Name: "orders"},
	}))
	session := sessionAt(t, n1, testkit.Must(n1.Attach(t.Context(), "pvc-1")))
	data := strings.Repeat("data", 1024)
	testkit.Check(t, session.WriteDurable([]byte(data), 0))
	c.AwaitVoters(t)
	c.Servers[2].Kill()
	testkit.Check(t, session.WriteDurable([]byte(data), 0))
	testkit.Eventually(t, 3*timeout, "n3 is down", func() bool { return strings.Contains(cli(t, n1, "status"), "The node is down") })

	mentions(t, cli(t, n1, "status", "--all"), "none blocked: shop/orders (pvc-1)", "volume shop/orders (pvc-1): It is degraded")
	mentions(t, cli(t, n1, "events", "--volume", "shop/orders"), "VolumeCreated")
	testkit.Succeeds(t, timeout, func() error {
		if shown := cli(t, n1, "volume", "show", "shop/orders"); strings.Count(shown, "\nwarning")+strings.Count(shown, "\nerror") != 1 {
			return fmt.Errorf("want one problem:\n%s", shown)
		}
		return nil
	})

	var disks []string
	for _, s := range c.Servers {
		s.Kill()
		disks = append(disks, s.Disks...)
	}
	image := filepath.Join(tempDir(t), "image")
	mentions(t, cli(t, n1, append([]string{"rescue", "list"}, disks...)...), "shop/orders")
	mentions(t, system(t, gabionPath, append([]string{"rescue", "assemble", "shop/orders", image}, disks...)...), "only volume on these disks is pvc-1, created 2")
	if !strings.HasPrefix(string(testkit.Must(os.ReadFile(image))), data) {
		t.Error("the rescued image lacks the data")
	}
}
