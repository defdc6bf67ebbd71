package cluster_test

import (
	"bytes"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/crowd"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Operations and failures meet volumes that share trunks. The test is not parallel, because its
// load takes all the CPU time of a small machine.
func TestTrunksKeepData(t *testing.T) {
	c := rig.Start(t, rig.Spec{Overrides: crowd.WithLoops(2)})
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	load := crowd.Start(t, c, c.Follow)
	load.AwaitTrunks(t, n2, n3)
	undisturbed := func(do func(*testing.T)) func(*testing.T) {
		return func(t *testing.T) {
			before := strings.Count(cli(t, n1, "events", "--raw"), "MemberLeft")
			do(t)
			load.AwaitTrunks(t, n2, n3)
			if events := cli(t, n1, "events", "--raw"); strings.Count(events, "MemberLeft") > before {
				t.Errorf("a replica was marked out:\n%s", events)
			}
		}
	}
	inOrder(t, []step{
		{"handover", undisturbed(func(t *testing.T) {
			for _, to := range []string{"n2", "n1"} {
				cli(t, n1, "volume", "move", load.Volumes[0].Name, "--to", to)
				load.Advance(t)
			}
		})},
		{"snapshot", undisturbed(func(t *testing.T) {
			v := load.Volumes[1]
			testkit.Check(t, v.Client.WriteDurable(page(1), crowd.Written))
			cli(t, n1, "snapshot", "create", v.Name, "s")
			testkit.Check(t, v.Client.WriteDurable(page(2), crowd.Written))
			uris, err := n1.Attach(t.Context(), "s")
			testkit.Check(t, err)
			content := crowd.Read(t, rig.Dial(t, n1, uris))
			if !bytes.HasPrefix(content[crowd.Written:], page(1)) {
				t.Error("the snapshot lacks the last write before it")
			}
			load.Advance(t)
			load.CheckReplicas(t, uris.VolumeID(), content)
			cli(t, n1, "detach", "s") // or n1 would keep its links
		})},
		{"TLS is turned on", undisturbed(func(t *testing.T) {
			cli(t, n1, "tls", "enable")
			cli(t, n1, "tls", "set", "--plain-nbd")
			cli(t, n1, "tls", "require") // waits until no link or trunk is plain
			load.Advance(t)
			cli(t, n1, "tls", "allow-plain") // for the rig's metadata client
		})},
		{"killed secondary", func(t *testing.T) {
			c.AwaitVoters(t)
			n3.Kill()
			load.AwaitTrunks(t, n2)
			load.AwaitInSync(t, 2)
			ready(t, n3)
			load.AwaitInSync(t, 3)
			load.AwaitTrunks(t, n2, n3)
		}},
		{"stopped primary", func(t *testing.T) {
			c.AwaitVoters(t)
			cli(t, n1, "rebalance", "pause") // a failover ends the pins
			testkit.Check(t, n1.Signal(syscall.SIGSTOP))
			defer n1.Signal(syscall.SIGCONT)
			load.Advance(t) // supersedes the writes that n1 still holds
			testkit.Check(t, n1.Signal(syscall.SIGCONT))
			testkit.Eventually(t, time.Minute, "n1 closes its links and trunks", func() bool {
				return metric(t, n1, "gabion_replica_connections", `side="used"`) == 0
			})
			load.AwaitInSync(t, 3)
			load.AwaitTrunks(t, n1)
		}},
	})
	load.Stop(t)
}
