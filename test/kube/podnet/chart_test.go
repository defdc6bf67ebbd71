package podnet_test

import (
	"context"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The test follows docs/install/kubernetes.md, docs/operate/kubernetes.md and
// docs/operate/upgrade.md while one pod writes.
func TestLifeOfACluster(t *testing.T) {
	c := newCluster(t)
	for _, step := range []func(){c.install, c.upgrade, c.replaceDeadNode, c.addNode, c.removeDeadNode} {
		step()
		c.checkWriter()
		c.checkHealth()
	}
}

// apply installs or upgrades the chart. The selectors keep the privileged node plugin off the
// host's kernel, and the controller out of the slow guest.
func (c *cluster) apply(tag string, servers int) {
	c.Helper()
	security := "{}"
	if has, err := unix.PrctlRetInt(unix.PR_CAPBSET_READ, unix.CAP_SYS_RESOURCE, 0, 0, 0); err == nil && has == 0 {
		c.Log("this host lacks CAP_SYS_RESOURCE, so the servers do not ask for it")
		security = "{capabilities: {drop: [ALL], add: [IPC_LOCK]}}"
	}
	c.check(c.lab.Release(lab.Namespace).Apply(c.Context(), fmt.Sprintf(`
image: {tag: %s}
server: {replicas: %d, securityContext: %s}
node: {nodeSelector: {kubernetes.io/hostname: %s}}
controller: {nodeSelector: {gabion.dev/server: "true"}}
`, tag, servers, security, guest)))
}

func (c *cluster) install() {
	for _, node := range []string{c.boot("r1"), c.boot("r2"), c.boot("r3")} {
		c.label(node, true)
	}
	_, err := c.lab.Client.CoreV1().Namespaces().Create(c.Context(), &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{
		Name: lab.Namespace, Labels: map[string]string{"pod-security.kubernetes.io/enforce": "privileged"},
	}}, metav1.CreateOptions{})
	c.check(err)
	c.apply("installed", 3)
	c.waitFor("server", 3, "installed")
	c.waitFor("controller", 2, "installed")
	c.waitFor("node", 1, "installed")
	c.startWriter()

	trust, err := c.lab.Client.CoreV1().ConfigMaps(lab.Namespace).Get(c.Context(), "gabion-trust", metav1.GetOptions{})
	c.check(err)
	if trust.Data["mode"] != "required" {
		c.Errorf("the cluster does not require TLS: %v", trust.Data)
	}
	for _, p := range c.pods("server") {
		if !strings.HasPrefix(p.Status.PodIP, "10.244.") {
			c.Fatalf("%s has the address %s, which is not in the pod network", p.Name, p.Status.PodIP)
		}
		out, err := exec.Command(filepath.Join(c.Dir, "gabion"), "--server", p.Status.PodIP+":7400", "--timeout", "3s", "status").CombinedOutput()
		if err == nil || !strings.Contains(string(out), "TLS") {
			c.Errorf("%s does not tell a client without credentials to use TLS: %v: %s", p.Name, err, out)
		}
	}
}

// upgrade replaces every pod, which gives each server a new address.
func (c *cluster) upgrade() {
	c.apply("upgraded", 3)
	c.until("the servers are replaced one at a time", func(context.Context) error {
		if up := slices.DeleteFunc(c.pods("server"), func(p corev1.Pod) bool { return !ready(&p) }); len(up) < 2 {
			c.Fatalf("only %d servers are ready", len(up))
		}
		return c.running("server", 3, "upgraded")
	})
	c.waitFor("controller", 2, "upgraded")
	c.waitFor("node", 1, "upgraded")
}

// replaceDeadNode follows "Replace a dead storage node" for the node of the volume's primary.
func (c *cluster) replaceDeadNode() {
	dead := c.volume().Primary.Node
	defer c.expectNoRestart(dead)()
	c.powerOff(dead)
	c.label(dead, false)
	c.label(c.boot(c.nodes[dead].rack), true)
	c.checkWriter()
	c.forceDelete(dead)
	c.waitFor("server", 3, "upgraded")
	c.run("node drain " + dead + " --wait")
	c.run("node remove " + dead)
}

// addNode adds a fourth storage node in the rack of the volume's primary.
func (c *cluster) addNode() {
	defer c.expectNoRestart("")()
	node := c.boot(c.nodes[c.volume().Primary.Node].rack)
	c.apply("upgraded", 4)
	c.label(node, true)
	c.waitFor("server", 4, "upgraded")
}

// removeDeadNode follows "Remove a storage node" for the node of the volume's primary.
func (c *cluster) removeDeadNode() {
	dead := c.volume().Primary.Node
	c.powerOff(dead)
	c.run("node drain " + dead)
	c.waitForStatus("gabion node remove " + dead)
	c.label(dead, false)
	name := c.forceDelete(dead)
	c.until("the replacement of "+name+" is pending", func(ctx context.Context) error {
		p, err := c.lab.Client.CoreV1().Pods(lab.Namespace).Get(ctx, name, metav1.GetOptions{})
		if err == nil && p.Status.Phase != corev1.PodPending {
			err = fmt.Errorf("it is %s", p.Status.Phase)
		}
		return err
	})
	c.apply("upgraded", 3)
	c.waitFor("server", 3, "upgraded")
	c.run("node remove " + dead)
}

// run runs a command of the CLI, which must succeed at the first attempt.
func (c *cluster) run(args string) {
	c.Helper()
	out, err := c.gabion(c.Context(), args)
	c.check(err)
	c.done("gabion " + args + ": " + strings.TrimSpace(out))
}

// forceDelete deletes the server pod of a node as `kubectl delete --force` does, and returns its name.
func (c *cluster) forceDelete(node string) string {
	c.Helper()
	pods := c.pods("server")
	i := slices.IndexFunc(pods, func(p corev1.Pod) bool { return p.Spec.NodeName == node })
	if i < 0 {
		c.Fatalf("%s has no server pod", node)
	}
	c.check(c.lab.Client.CoreV1().Pods(lab.Namespace).Delete(c.Context(), pods[i].Name, *metav1.NewDeleteOptions(0)))
	return pods[i].Name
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

func (c *cluster) waitFor(component string, count int, tag string) {
	c.Helper()
	c.until(fmt.Sprintf("%d %s pods are ready with the %s image", count, component, tag), func(context.Context) error {
		return c.running(component, count, tag)
	})
}

// running returns an error unless a component has that many pods, all ready and of one image. A
// container that has crashed fails the test.
func (c *cluster) running(component string, count int, tag string) error {
	c.Helper()
	pods := c.pods(component)
	for _, p := range pods {
		for _, s := range p.Status.ContainerStatuses {
			if s.RestartCount > 0 {
				c.Fatalf("%s of %s has restarted: %v", s.Name, p.Name, s.LastTerminationState.Terminated)
			}
		}
	}
	if len(pods) != count {
		return fmt.Errorf("there are %d", len(pods))
	}
	for _, p := range pods {
		if !ready(&p) || !strings.HasSuffix(p.Spec.Containers[0].Image, ":"+tag) {
			return fmt.Errorf("%s has %s and %+v", p.Name, p.Spec.Containers[0].Image, p.Status)
		}
	}
	return nil
}

// checkHealth waits for a healthy cluster, and expects three current replicas on live nodes.
func (c *cluster) checkHealth() {
	c.Helper()
	c.waitForStatus("All is well")
	members, current := c.volume().Members, map[string]bool{}
	for _, m := range members {
		if n := c.nodes[m.Node]; n != nil && !n.dead && m.State == "in" {
			current[m.Node] = true
		}
	}
	if len(current) < 3 {
		c.Fatalf("the volume's replicas are %+v", members)
	}
}
