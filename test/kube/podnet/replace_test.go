package podnet_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// A node pool replaces all three nodes by blank ones, without a spare. It waits only for `kubectl
// drain`, and the test runs `gabion` only to look. The second node keeps its name.
func TestReplaceEveryNode(t *testing.T) {
	c := newCluster(t)
	c.installChart(chart, current)
	c.startWriter("data", "gabion")
	c.startWriter("single", "gabion-single")
	c.checkWriters()
	var printed string
	for _, node := range []string{"n1", "n2", "n3"} {
		printed += c.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout="+timeout.String())
		c.cutPower(node)
		c.kubectl("delete", "node", node)
		if rack := c.nodes[node].rack; node == "n2" {
			c.label(c.bootAs(node, rack), true)
		} else {
			c.label(c.boot(rack), true)
		}
	}
	for _, want := range []string{"is missing or out of sync", "To stop it anyway, run `kubectl -n gabion delete pod gabion-server-"} {
		if !strings.Contains(printed, want) {
			t.Errorf("kubectl drain never printed %q:\n%s", want, printed)
		}
	}
	c.waitFor("server", 3, current)
	c.awaitServers("n2 n4 n6")
	c.checkHealth()
	c.checkWriters()
	c.checkKernelLog()
}

// kubectl runs a command that must succeed, and logs its warnings.
func (c *cluster) kubectl(args ...string) string {
	c.Helper()
	kubeconfig, err := c.lab.AdminKubeconfig()
	c.check(err)
	flags := []string{"--kubeconfig=" + kubeconfig, "--cache-dir=" + c.path("kubectl-cache")}
	printed, err := exec.CommandContext(c.Context(), string(c.Kubectl), append(flags, args...)...).CombinedOutput()
	out := string(printed)
	if err != nil {
		c.Fatalf("kubectl %q: %v: %s", args, err, out)
	}
	for line := range strings.Lines(out) {
		if strings.HasPrefix(line, "Warning:") {
			fmt.Print(line)
		}
	}
	c.done("kubectl " + strings.Join(args, " "))
	return out
}

// awaitServers waits until the cluster has only these servers.
func (c *cluster) awaitServers(want string) {
	c.Helper()
	c.until("the servers are "+want, func(ctx context.Context) error {
		out, err := c.gabion(ctx, "-o json node list")
		if err != nil {
			return err
		}
		var nodes []struct{ Name string }
		c.check(json.Unmarshal([]byte(out), &nodes))
		var names []string
		for _, n := range nodes {
			names = append(names, n.Name)
		}
		if strings.Join(names, " ") != want {
			return fmt.Errorf("they are %s", out)
		}
		return nil
	})
}
