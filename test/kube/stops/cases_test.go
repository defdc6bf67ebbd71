package stops_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
)

func TestUpgradeFromRelease(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, released)
	began := time.Now()
	c.must(c.upgrade("image.tag="+current, "--wait"))
	c.Logf("the upgrade took %.0f s", time.Since(began).Seconds())
	c.expectRolledOut()
	if stops := c.stops.Load(); stops != 3 {
		t.Errorf("%d servers were stopped", stops)
	}
	c.awaitHealth()
	c.rebootCopiesNothing(func(node string) { c.must(c.gabion("maintenance", "start", node)) })
	c.must(c.gabion("maintenance", "end", c.homeOfSingle()))
	c.must(c.upgrade("server.rebootTime=30m", "--wait"))
	c.rebootCopiesNothing(func(string) {})
	c.finish()
}

// This follows "After a full stop" in docs/operate/upgrade.md, once Helm has refused the short way.
func TestUpgradeAfterAFullStop(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, outdated)
	if _, err := c.upgrade("image.tag=" + current); err == nil || !strings.Contains(err.Error(), "older chart") || c.stops.Load() > 0 {
		c.Fatalf("the upgrade has stopped %d servers: %v", c.stops.Load(), err)
	}
	servers := c.servers.Swap(0) // all may stop
	c.must(c.kubectl("delete", "statefulset", "gabion-server", "--cascade=foreground"))
	c.servers.Store(servers)
	c.must(c.upgrade("image.tag=" + current))
	c.finish()
}

func (c *cluster) homeOfSingle() string {
	c.Helper()
	layout := c.must(c.gabion("volume", "map", "single"))
	homes := slices.DeleteFunc(slices.Clone(c.nodes), func(node string) bool { return !slices.Contains(strings.Fields(layout), node) })
	if len(homes) != 1 {
		c.Fatalf("the volume is not on one node:\n%s", layout)
	}
	return homes[0]
}

func (c *cluster) rebootCopiesNothing(prepare func(node string)) {
	c.Helper()
	home := c.homeOfSingle()
	prepare(home)
	c.must(c.drain(home, timeout))
	c.awaitStatus("`kubectl uncordon " + home + "`")
	c.must(c.kubectl("uncordon", home))
	c.awaitRollout()
	if now := c.homeOfSingle(); now != home {
		c.Errorf("the volume has moved from %s to %s", home, now)
	}
}

func TestUpgradeDuringADrain(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, current)
	drained, highest := c.pod(0).Spec.NodeName, c.pod(2).Spec.NodeName
	c.must(c.drain(drained, timeout))
	c.must(c.upgrade(c.change()))
	c.awaitRefusal("Gabion keeps the server on node " + highest)

	// An update does not stop a server that could not return.
	c.must(c.kubectl("cordon", highest))
	c.must(c.kubectl("uncordon", drained))
	c.awaitRefusal("`kubectl uncordon " + highest + "`")
	if stops := c.stops.Load(); stops != 1 {
		t.Errorf("%d servers were stopped", stops)
	}
	c.must(c.kubectl("uncordon", highest))
	c.awaitRollout()

	c.must(c.kubectl("label", "node", drained, storageLabel+"-"))
	c.awaitStatus("lost its storage label")
	c.must(c.drain(drained, timeout))
	c.awaitStatus("is down")
	c.awaitStatus("server.nodeSelector again")
	c.must(c.kubectl("uncordon", drained))
	c.must(c.kubectl("label", "node", drained, storageLabel+"=true"))
	c.finish()
}

// awaitRefusal waits until the policy refuses the StatefulSet's deletion of a pod with a text. It
// makes a dry run, because Kubernetes drops events when an object has many.
func (c *cluster) awaitRefusal(text string) {
	c.Helper()
	c.until(func() error {
		_, err := c.kubectl("delete", "pod", "gabion-server-2", "--dry-run=server", "--as=system:serviceaccount:kube-system:statefulset-controller")
		if err == nil || !strings.Contains(err.Error(), text) || !strings.Contains(err.Error(), override) {
			return errors.Join(err, fmt.Errorf("the deletion is not refused with %q", text))
		}
		return nil
	})
}

// Kubernetes rolls back from the highest pod, whose server must wait for the broken one below it.
func TestRollbackOfAPartialUpdate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, current)
	c.must(c.upgrade("image.tag=only-on-" + c.pod(2).Spec.NodeName))
	c.until(func() error {
		if p := c.pod(1); p.Status.Phase != corev1.PodPending || len(p.Status.ContainerStatuses) == 0 {
			return errors.New("the second pod has not failed to pull its image")
		}
		return nil
	})
	c.must(c.helm("rollback", "gabion", "1", "--wait"))
	c.expectRolledOut()
	c.finish()

	// A shutdown stops all servers, once a controller runs.
	c.servers.Store(0)
	c.must(c.kubectl("scale", "deployment/gabion-controller", "--replicas=0"))
	c.must(c.kubectl("wait", "pods", "--for=delete", "-l", "app.kubernetes.io/component=controller", "--timeout="+timeout.String()))
	c.awaitRefusal("needs a running controller")
	c.must(c.kubectl("scale", "statefulset/gabion-server", "--replicas=0"))
	c.must(c.kubectl("scale", "deployment/gabion-controller", "--replicas=1"))
	c.until(func() error {
		if left := c.set().Status.Replicas; left > 0 {
			return fmt.Errorf("%d servers are left", left)
		}
		return nil
	})
}

// With the feature gate, which is the default from 1.37, Kubernetes deletes no ready pod beside an
// unready one.
func TestUpgradeBesideAnUnreadyServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, current, "MaxUnavailableStatefulSet=true")
	c.kubelet.Unready.Store(c.pod(0).UID, true)
	c.until(func() error {
		if c.set().Status.ReadyReplicas == 3 {
			return errors.New("all servers are ready")
		}
		return nil
	})
	c.must(c.upgrade(c.change()))
	c.awaitRollout()
	if stops := c.stops.Load(); stops != 3 {
		t.Errorf("%d servers were stopped", stops)
	}
	c.finish()
}

// The drain also evicts the controller. Later the cluster grows, and shrinks again.
func TestSoleServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, current)
	c.until(func() error {
		if c.pod(0).Labels["gabion.dev/eviction"] != "allowed" {
			return errors.New("the controller has not released the pod")
		}
		return nil
	})
	c.must(c.drain("n1", time.Minute))
	c.must(c.kubectl("uncordon", "n1"))
	c.awaitHealth()
	c.must(c.kubectl("label", "node", "n1", storageLabel+"-"))
	c.awaitStatus("lost its storage label")
	c.must(c.kubectl("label", "node", "n1", storageLabel+"=true"))
	c.awaitHealth()

	// The first node leaves, so the scale-down restarts the server of the second.
	c.addNode()
	c.awaitHealth()
	c.must(c.kubectl("label", "node", "n1", storageLabel+"-"))
	c.must(c.drain("n1", timeout))
	c.servers.Store(1)
	c.until(func() error { _, err := c.gabion("node", "remove", "n1"); return err })
	c.finish()
}
