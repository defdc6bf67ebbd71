package stops_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/internal/standin"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The tags of images. That of the checkout can also be pulled as only-on-NODE, on that node.
const (
	current  = "current"
	released = "released" // the newest release
	outdated = "outdated" // a release that needs a full stop
)

const (
	chart        = "deploy/helm/gabion"
	storageLabel = "gabion.dev/server"
	override     = "To stop it anyway, run `kubectl -n gabion delete pod gabion-server-"
	timeout      = 8 * time.Minute // for a step that must end by itself
)

var (
	starting sync.Mutex // control planes start one at a time
	subnets  atomic.Uint32
)

// cluster is a control plane with the chart. It has the volumes "single" and "replicated".
type cluster struct {
	*testing.T
	lab     *lab.Lab
	kubelet *standin.Kubelet
	nodes   []string
	data    []byte // of both volumes
	began   time.Time

	servers atomic.Int32 // how many belong to the cluster
	stops   atomic.Int32 // of started servers, so far
	changes int          // of the pod template
}

// newCluster installs the chart that belongs to an image.
func newCluster(t *testing.T, nodes int, tag string, gates ...string) *cluster {
	c := &cluster{T: t, data: make([]byte, 4<<20)}
	c.startPlane(gates)
	c.startKubelet()
	for range nodes {
		c.addNode()
	}
	source := chart
	if tag != current {
		source = built.Sources[tag].Path(chart)
	}
	c.must(c.helm("install", "gabion", source, "--create-namespace", "--wait", "--set", fmt.Sprintf(
		"image.tag=%s,node.enabled=false,server.requireMounts=false,server.replicas=%d,server.defaultReplicas=%[2]d", tag, nodes)))
	c.awaitHealth()
	c.Logf("a cluster of %d stands after %.0f s", nodes, time.Since(c.began).Seconds())
	rand.Read(c.data)
	image := filepath.Join(c.kubelet.Dir, "image")
	testkit.Check(t, os.WriteFile(image, c.data, 0o600))
	c.must(c.gabion("volume", "import", "single", image, "--replicas=1"))
	c.must(c.gabion("volume", "import", "replicated", image))
	return c
}

func (c *cluster) startPlane(gates []string) {
	starting.Lock()
	defer starting.Unlock()
	c.began = time.Now()
	var err error
	c.lab, err = lab.StartEmpty(c.Context(), lab.Options{Grace: 24 * time.Hour, FeatureGates: strings.Join(gates, ",")})
	c.Cleanup(c.lab.Close)
	testkit.Check(c.T, err)
}

func (c *cluster) startKubelet() {
	dir := testkit.Must(os.MkdirTemp("", "")) // short, for sockets
	c.kubelet = &standin.Kubelet{Plane: c.lab.ControlPlane, Dir: dir, Subnet: byte(subnets.Add(1)), Image: pull, Stopping: c.stopping}
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { c.kubelet.Run(ctx) })
	c.Cleanup(func() {
		if c.Failed() {
			c.report(ctx)
		}
		stop()
		running.Wait()
		testkit.Check(c.T, os.RemoveAll(dir))
	})
}

func pull(node, image string) string {
	switch _, tag, _ := strings.Cut(image, ":"); tag {
	case current, released, outdated:
		return filepath.Join(built.Dir, tag)
	case "only-on-" + node:
		return filepath.Join(built.Dir, current)
	}
	return ""
}

// stopping checks the invariant: when a server is told to stop, all others run.
func (c *cluster) stopping(pod *corev1.Pod, others []*corev1.Pod) {
	if !isServer(pod) {
		return
	}
	c.stops.Add(1)
	c.note("%s stops on %s", pod.Name, pod.Spec.NodeName)
	if others = slices.DeleteFunc(others, func(p *corev1.Pod) bool { return !isServer(p) }); len(others) < int(c.servers.Load())-1 {
		c.Errorf("%s stops on %s, while only %d of the other %d servers run", pod.Name, pod.Spec.NodeName, len(others), c.servers.Load()-1)
	}
}

func isServer(p *corev1.Pod) bool { return p.Spec.Containers[0].Name == "server" }

func (c *cluster) addNode() string {
	name := fmt.Sprint("n", len(c.nodes)+1)
	testkit.Check(c.T, os.MkdirAll(filepath.Join(c.kubelet.Dir, name, "var/lib/gabion/disks/a"), 0o700))
	testkit.Check(c.T, c.lab.AddBareNode(c.Context(), name, "default"))
	c.must(c.kubectl("label", "node", name, storageLabel+"=true"))
	c.nodes = append(c.nodes, name)
	c.servers.Add(1)
	return name
}

func (c *cluster) note(format string, args ...any) {
	c.Helper()
	c.Logf("%4.0fs %s", time.Since(c.began).Seconds(), fmt.Sprintf(format, args...))
}

// operate runs a tool. Its kubeconfig is its own, because concurrent calls rewrite the lab's.
func (c *cluster) operate(tool lab.Tool, args []string) (string, error) {
	c.Helper()
	c.note("%s %s", filepath.Base(string(tool)), strings.Join(args, " "))
	kubeconfig := testkit.Must(c.lab.Kubeconfig(rand.Text(), "admin"))
	return c.lab.Operate(c.Context(), tool, append(args, "--namespace="+lab.Namespace, "--kubeconfig="+kubeconfig)...)
}

func (c *cluster) helm(args ...string) (string, error) {
	return c.operate(built.Helm, append(args, "--timeout="+timeout.String()))
}

func (c *cluster) kubectl(args ...string) (string, error) { return c.operate(built.Kubectl, args) }

func (c *cluster) gabion(args ...string) (string, error) {
	return c.kubelet.Exec(c.Context(), "server", append([]string{"gabion"}, args...)...)
}

func (c *cluster) must(out string, err error) string {
	c.Helper()
	testkit.Check(c.T, err)
	return out
}

func (c *cluster) until(check func() error) {
	c.Helper()
	testkit.Check(c.T, lab.Until(c.Context(), timeout, func(ctx context.Context) error {
		err := check()
		if err != nil {
			select { // a check starts processes
			case <-time.After(time.Second):
			case <-ctx.Done():
			}
		}
		return err
	}))
}

// upgrade applies the checkout's chart.
func (c *cluster) upgrade(values string, flags ...string) (string, error) {
	return c.helm(append([]string{"upgrade", "gabion", chart, "--reset-then-reuse-values", "--set", values}, flags...)...)
}

// change returns values that restart the servers.
func (c *cluster) change() string {
	c.changes++
	return fmt.Sprintf("server.scrubInterval=%dd", 7+c.changes)
}

func (c *cluster) drain(node string, limit time.Duration) (string, error) {
	return c.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout="+limit.String())
}

func (c *cluster) set() *appsv1.StatefulSet {
	return testkit.Must(c.lab.Client.AppsV1().StatefulSets(lab.Namespace).Get(c.Context(), "gabion-server", metav1.GetOptions{}))
}

// pod returns a server's pod, or an empty one.
func (c *cluster) pod(ordinal int) *corev1.Pod {
	p, _ := c.lab.Client.CoreV1().Pods(lab.Namespace).Get(c.Context(), fmt.Sprint("gabion-server-", ordinal), metav1.GetOptions{})
	return p
}

// expectRolledOut checks that a command which waits for the rollout has not returned early.
func (c *cluster) expectRolledOut() {
	c.Helper()
	set := c.set()
	for i := range int(*set.Spec.Replicas) {
		if p := c.pod(i); p.Labels[appsv1.StatefulSetRevisionLabel] != set.Status.UpdateRevision || p.Status.Phase != corev1.PodRunning {
			c.Fatalf("the rollout has ended, but pod %d is %s at revision %q", i, p.Status.Phase, p.Labels[appsv1.StatefulSetRevisionLabel])
		}
	}
}

func (c *cluster) awaitRollout() {
	c.Helper()
	c.must(c.kubectl("rollout", "status", "statefulset/gabion-server", "--timeout="+timeout.String()))
	c.expectRolledOut()
}

func (c *cluster) awaitStatus(text string) {
	c.Helper()
	c.until(func() error {
		if status, err := c.gabion("status"); !strings.Contains(strings.Join(strings.Fields(status), " "), text) {
			return errors.Join(err, fmt.Errorf("the status lacks %q: %s", text, status))
		}
		return nil
	})
}

// awaitHealth waits until every server is ready, and the status has no problem.
func (c *cluster) awaitHealth() {
	c.Helper()
	c.until(func() error {
		if set := c.set(); set.Status.ReadyReplicas != c.servers.Load() || set.Status.Replicas != c.servers.Load() {
			return fmt.Errorf("%d of %d servers are ready", set.Status.ReadyReplicas, set.Status.Replicas)
		}
		return nil
	})
	c.awaitStatus("All is well")
}

// refusals returns what the StatefulSet's controller was told when it could not delete a pod.
func (c *cluster) refusals() (messages []string) {
	list := testkit.Must(c.lab.Client.CoreV1().Events(lab.Namespace).List(c.Context(), metav1.ListOptions{FieldSelector: "reason=FailedDelete"}))
	for _, e := range list.Items {
		if strings.Contains(e.Message, "ValidatingAdmissionPolicy") {
			messages = append(messages, e.Message)
		}
	}
	return messages
}

// finish checks the data, and that every wait of a rollout has named its override.
func (c *cluster) finish() {
	c.Helper()
	c.awaitHealth()
	for _, message := range c.refusals() {
		if !strings.Contains(message, override) {
			c.Errorf("a refusal names no override: %s", message)
		}
	}
	for _, volume := range []string{"single", "replicated"} {
		file := filepath.Join(c.TempDir(), volume)
		c.must(c.gabion("volume", "export", volume, file))
		if !bytes.HasPrefix(testkit.Must(os.ReadFile(file)), c.data) {
			c.Errorf("volume %s has other data", volume)
		}
	}
}

func (c *cluster) report(ctx context.Context) {
	if pods, err := c.lab.Client.CoreV1().Pods(lab.Namespace).List(ctx, metav1.ListOptions{}); err == nil {
		for _, p := range pods.Items {
			c.Logf("pod %s is %s on %q: %v %v", p.Name, p.Status.Phase, p.Spec.NodeName, p.Labels, p.Annotations)
		}
	}
	for name, log := range c.kubelet.Logs() {
		lines := strings.Split(log, "\n")
		c.Logf("the end of the log of %s:\n%s", name, strings.Join(lines[max(len(lines)-25, 0):], "\n"))
	}
}
