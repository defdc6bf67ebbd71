package cluster_test

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The volume has one page in each extent group. The flushes are those of all disks together.
func TestNearlyEmptyGroupsShareFlushes(t *testing.T) {
	t.Parallel()
	for _, groups := range []int64{32, 320} {
		t.Run(fmt.Sprint(groups, "GiB"), func(t *testing.T) {
			t.Parallel()
			c := rig.Start(t, rig.Spec{Disks: rig.XFS(2 << 30)})
			s := c.Servers[0]
			vault, _ := directoryVault(t)
			cli(t, s, "volume", "create", "source", "--size", fmt.Sprint(groups, "GiB"), "--replicas", "3")
			useVolume(t, s, "source", func(conn *client.Client) {
				for n := range groups {
					testkit.Must(conn.WriteAt(noise(1, n, databasePage), n<<30))
				}
			})
			backup := vault.create(t, s, "source")
			flushesPerGroup := func(args ...string) float64 {
				before := c.IO(t)
				cli(t, s, args...)
				flushes := float64(c.IO(t).Sub(before).Flushes) / float64(groups)
				t.Logf("%s %s: %.1f flushes for each extent group", args[0], args[1], flushes)
				return flushes
			}
			flushesPerGroup(vault.command("restore", backup.ID, "v", "--replicas", "3")...)

			c.Add(t)
			c.AwaitVoters(t)
			if flushesPerGroup("node", "drain", c.Servers[2].Node, "--wait")/2 > 10 {
				t.Error("that is more than 10 for each of the two volumes")
			}
			useVolume(t, s, "v", func(conn *client.Client) {
				got := make([]byte, databasePage)
				for n := range groups {
					if testkit.Must(conn.ReadAt(got, n<<30)); !bytes.Equal(got, noise(1, n, databasePage)) {
						t.Fatalf("extent group %d has lost its page", n)
					}
				}
			})
		})
	}
}
