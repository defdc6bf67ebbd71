package podnet_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

const (
	guest          = "vm-a" // the node with an nbd driver; the storage nodes are n1, n2 and so on
	kubeletPort    = 10250
	componentLabel = "app.kubernetes.io/component"
	timeout        = 10 * time.Minute // for each step, such as the boot of the guest on a busy host
)

// cluster is Kubernetes with a pod network.
type cluster struct {
	*testing.T
	setup
	lab     *lab.Lab
	began   time.Time
	nodes   map[string]*storageNode
	writers []string
	booted  int // storage machines so far
}

type storageNode struct {
	*lab.Process
	rack, link, ip string
	dead           bool
}

// newCluster starts the control plane and the guest.
func newCluster(t *testing.T) *cluster {
	if os.Getenv(setupVariable) == "" {
		t.Skip("run make podnet")
	}
	c := &cluster{T: t, began: time.Now(), nodes: map[string]*storageNode{}}
	c.check(json.Unmarshal([]byte(os.Getenv(setupVariable)), &c.setup))
	c.makeNetwork()
	var err error
	c.lab, err = lab.StartEmpty(t.Context(), lab.Options{Grace: 50 * time.Second}) // Kubernetes' default
	t.Cleanup(func() {
		if t.Failed() {
			c.report()
		}
		c.lab.Close()
	})
	c.check(err)
	c.serveCluster()
	line, err := c.Guest.Node(t.Context(), guest, "r1", c.lab.Port, kubeletPort)
	c.check(err)
	c.lab.Run(guest, line...)
	c.done("the control plane runs")
	return c
}

func (c *cluster) check(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// done logs that a step is complete.
func (c *cluster) done(what string) { fmt.Printf("%6.1f s %s\n", time.Since(c.began).Seconds(), what) }

// until waits until a check returns no error. It polls slowly, because checks start processes.
func (c *cluster) until(what string, check func(context.Context) error) {
	c.Helper()
	ctx, cancel := context.WithTimeout(c.Context(), timeout)
	defer cancel()
	poll := time.NewTicker(time.Second)
	defer poll.Stop()
	for err := check(ctx); err != nil; err = check(ctx) {
		select {
		case <-poll.C:
		case <-ctx.Done():
			c.Fatalf("waited %v until %s: %v", timeout, what, err)
		}
	}
	c.done(what)
}

// boot starts a storage node with one mounted disk, and returns its name.
func (c *cluster) boot(rack string) string { return c.bootAs(fmt.Sprint("n", c.booted+1), rack) }

// bootAs is boot for a machine that may take the name of an earlier one.
func (c *cluster) bootAs(name, rack string) string {
	c.booted++
	number := fmt.Sprint(c.booted)
	c.nodes[name] = &storageNode{rack: rack, link: "n" + number, ip: "10.77.0.1" + number, Process: c.lab.Run("n"+number, slices.Concat(
		[]string{"unshare", "--pid", "--mount-proc", "--uts", "--ipc", "--kill-child"},
		[]string{"sh", filepath.Join(c.Dir, "files/enter.sh"), name, number, rack, c.Programs, c.Runtime}, c.Cgroups,
	)...)}
	return name
}

// cutPower cuts a node's link before it kills its processes, so that no peer sees a connection end.
func (c *cluster) cutPower(node string) {
	c.done("powering off " + node)
	c.ip("link set " + c.nodes[node].link + " down")
	c.nodes[node].Stop()
	c.nodes[node].dead = true
}

// powerOff is cutPower, and returns when an operator could notice.
func (c *cluster) powerOff(node string) {
	c.cutPower(node)
	c.waitForStatus("The node is down")
}

// label sets or removes the label of storage nodes, once the node has registered.
func (c *cluster) label(node string, server bool) {
	c.Helper()
	value := "null"
	if server {
		value = `"true"`
	}
	c.until(fmt.Sprintf("%s has gabion.dev/server=%s", node, value), func(ctx context.Context) error {
		patch := fmt.Appendf(nil, `{"metadata":{"labels":{"gabion.dev/server":%s}}}`, value)
		_, err := c.lab.Client.CoreV1().Nodes().Patch(ctx, node, types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	})
}

// pods lists the pods of a component of the chart.
func (c *cluster) pods(component string) []corev1.Pod {
	c.Helper()
	list, err := c.lab.Client.CoreV1().Pods(lab.Namespace).List(c.Context(), metav1.ListOptions{LabelSelector: componentLabel + "=" + component})
	c.check(err)
	return list.Items
}

func ready(p *corev1.Pod) bool {
	return p.DeletionTimestamp == nil && slices.ContainsFunc(p.Status.Conditions, func(c corev1.PodCondition) bool {
		return c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue
	})
}

// kubelet sends a request to a node's kubelet. Any status other than OK is an error.
func (c *cluster) kubelet(ctx context.Context, node, method, path string, query url.Values) (string, error) {
	host := "127.0.0.1"
	if n := c.nodes[node]; n != nil {
		if n.dead {
			return "", fmt.Errorf("%s is off", node)
		}
		host = n.ip
	}
	client, err := rest.HTTPClientFor(&rest.Config{TLSClientConfig: rest.TLSClientConfig{Insecure: true}, Timeout: timeout})
	if err != nil {
		return "", err
	}
	at := url.URL{Scheme: "https", Host: fmt.Sprintf("%s:%d", host, kubeletPort), Path: path, RawQuery: query.Encode()}
	r, err := http.NewRequestWithContext(ctx, method, at.String(), nil)
	if err != nil {
		return "", err
	}
	answer, err := client.Do(r)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("the kubelet of %s answers %s to %s: %s", node, answer.Status, path, body)
	}
	return string(body), err
}

// exec runs a command in a pod's first container, and returns its output also if it fails.
func (c *cluster) exec(ctx context.Context, p *corev1.Pod, command string) (string, error) {
	// The kubelet cuts the command line at spaces, and drops the output of a command that fails.
	line := "sh -c " + strings.ReplaceAll(command+" 2>&1 && echo succeeded; true", " ", "\t")
	path := fmt.Sprintf("/run/%s/%s/%s", p.Namespace, p.Name, p.Spec.Containers[0].Name)
	out, err := c.kubelet(ctx, p.Spec.NodeName, http.MethodPost, path, url.Values{"cmd": {line}})
	out, succeeded := strings.CutSuffix(out, "succeeded\n")
	if err == nil && !succeeded {
		err = fmt.Errorf("%s fails in %s: %s", command, p.Name, out)
	}
	return out, err
}

// gabion runs the CLI in a server pod.
func (c *cluster) gabion(ctx context.Context, args string) (string, error) {
	for _, p := range c.pods("server") {
		if ready(&p) && !c.nodes[p.Spec.NodeName].dead {
			return c.exec(ctx, &p, "gabion "+args)
		}
	}
	return "", errors.New("no server pod is ready")
}

// waitForStatus waits until `gabion status --all` prints a text.
func (c *cluster) waitForStatus(text string) {
	c.Helper()
	c.until(fmt.Sprintf("the status says %q", text), func(ctx context.Context) error {
		if status, err := c.gabion(ctx, "status --all"); !strings.Contains(status, text) {
			return errors.Join(err, fmt.Errorf("the status is: %s", status))
		}
		return nil
	})
}

// log returns the last lines of a container's output.
func (c *cluster) log(ctx context.Context, p *corev1.Pod, container string, lines int) (string, error) {
	path := fmt.Sprintf("/containerLogs/%s/%s/%s", p.Namespace, p.Name, container)
	return c.kubelet(ctx, p.Spec.NodeName, http.MethodGet, path, url.Values{"tailLines": {fmt.Sprint(lines)}})
}
