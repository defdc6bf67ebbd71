package podnet_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// replaceDeadNode follows "Replace a storage node" for the node of the volume's primary. Like a
// node pool, it also drains the dead node.
func (c *cluster) replaceDeadNode() {
	dead := c.volume().Primary.Node
	defer c.expectNoRestart(dead)()
	c.powerOff(dead)
	c.kubectl("drain", dead, "--ignore-daemonsets", "--delete-emptydir-data",
		"--grace-period=1", "--skip-wait-for-delete-timeout=1", "--timeout="+timeout.String())
	c.kubectl("delete", "node", dead)
	c.checkWriters()
	c.label(c.boot(c.nodes[dead].rack), true)
	c.waitFor("server", 3, current)
}

// addNode adds a fourth storage node by its label alone, in the rack of the volume's primary.
func (c *cluster) addNode() {
	defer c.expectNoRestart("")()
	node := c.boot(c.nodes[c.volume().Primary.Node].rack)
	c.label(node, true)
	c.waitFor("server", 4, current)
	c.upgradeAgain()
}

// removeDeadNode follows "Remove a storage node" for the node of the volume's primary.
func (c *cluster) removeDeadNode() {
	dead := c.volume().Primary.Node
	c.powerOff(dead)
	c.run("node drain " + dead)
	c.waitForStatus("gabion node remove " + dead)
	c.label(dead, false)
	c.forceDelete(dead)
	c.run("node remove " + dead)
	c.until("the controller scales down", func(context.Context) error {
		if replicas := *c.servers().Spec.Replicas; replicas != 3 {
			return fmt.Errorf("the StatefulSet has %d replicas", replicas)
		}
		return nil
	})
	c.waitFor("server", 3, current)
	c.upgradeAgain()
}

// run runs a command of the CLI. It may fail only with the advice to wait, which `node remove` gives
// just after an election, and in the first seconds after the node's last heartbeat.
func (c *cluster) run(args string) {
	c.Helper()
	c.until("gabion "+args, func(ctx context.Context) error {
		out, err := c.gabion(ctx, args)
		if !strings.Contains(out, "try again in") && !strings.Contains(out, "it counts as down after") {
			c.check(err)
		}
		return err
	})
}

// forceDelete deletes the chart's pods on a node as `kubectl delete --force` does. The manual asks
// this only for the server; Kubernetes would replace a controller pod after five minutes.
func (c *cluster) forceDelete(node string) {
	c.Helper()
	there := metav1.ListOptions{FieldSelector: "spec.nodeName=" + node}
	c.check(c.lab.Client.CoreV1().Pods(lab.Namespace).DeleteCollection(c.Context(), *metav1.NewDeleteOptions(0), there))
}

// expectNoRestart returns a check that the present server pods still exist, except that of one node.
func (c *cluster) expectNoRestart(except string) func() {
	before := map[types.UID]string{}
	for _, p := range c.pods("server") {
		if p.Spec.NodeName != except {
			before[p.UID] = p.Name
		}
	}
	return func() {
		for _, p := range c.pods("server") {
			delete(before, p.UID)
		}
		if len(before) > 0 {
			c.Errorf("these pods were replaced: %v", slices.Sorted(maps.Values(before)))
		}
	}
}
