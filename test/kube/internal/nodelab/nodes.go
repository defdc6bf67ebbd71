package node_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// address is the address at which the nodes reach this host, on a private network.
const address = "10.77.0.1"

// nodes is a lab with virtual machines that run pods.
type nodes struct {
	*lab.Lab
	machine  *vm.Machine
	machines map[string]*lab.Process
	noAPI    atomic.Bool // pods cannot connect to the API server; kubelets still can
}

// start starts a lab and its nodes, and waits for the first of them.
func start(ctx context.Context) (*nodes, error) {
	n := &nodes{Lab: new(lab.Lab), machines: map[string]*lab.Process{}}
	if err := json.Unmarshal([]byte(os.Getenv(inside)), &n.machine); err != nil {
		return n, fmt.Errorf("%s: %w", inside, err)
	}
	for _, command := range []string{"link set lo up", "addr add " + address + "/32 dev lo", "addr add " + lab.ServiceIP + "/32 dev lo"} {
		if out, err := exec.Command("ip", strings.Fields(command)...).CombinedOutput(); err != nil {
			return n, fmt.Errorf("ip %s: %w: %s", command, err, out)
		}
	}
	var err error
	n.Lab, err = lab.Start(ctx, lab.Options{
		Racks: []string{"r1", "r2", "r3"}, Grace: 12 * time.Second, Fence: time.Second, Address: address,
		Values: imageValues() + encryptedClasses,
	})
	if err != nil {
		return n, err
	}
	if err := n.serve(); err != nil {
		return n, err
	}
	for name, rack := range map[string]string{"vm-a": "r1", "vm-b": "r2"} {
		if err := n.boot(ctx, name, rack); err != nil {
			return n, err
		}
	}
	return n, n.waitReady(ctx, "vm-a")
}

// imageValues returns the chart values that select the guests' image.
func imageValues() string {
	image, tag, _ := strings.Cut(vm.Image, ":")
	return fmt.Sprintf("image: {repository: %s, tag: %s, pullPolicy: Never}\n", image, tag)
}

// serve replaces kube-proxy: it forwards pods' connections to the API server.
func (n *nodes) serve() error {
	l, err := net.Listen("tcp", net.JoinHostPort(lab.ServiceIP, "443"))
	if err != nil {
		return err
	}
	go func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer func() { _ = from.Close() }()
				if n.noAPI.Load() {
					return
				}
				to, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", n.Port))
				if err != nil {
					return
				}
				defer func() { _ = to.Close() }()
				go func() { _, _ = io.Copy(to, from); _ = to.Close() }()
				_, _ = io.Copy(from, to)
			}()
		}
	}()
	return nil
}

// kubelets are the ports of the nodes' kubelets.
var kubelets = map[string]int{"vm-a": 10250, "vm-b": 10251}

// boot starts a node and does not wait for it.
func (n *nodes) boot(ctx context.Context, name, rack string) error {
	line, err := n.machine.Node(ctx, name, rack, n.Port, kubelets[name])
	if err != nil {
		return err
	}
	n.machines[name] = n.Run(name, line...)
	return nil
}

// waitReady waits until a node accepts pods with Gabion volumes.
func (n *nodes) waitReady(ctx context.Context, name string) error {
	err := lab.Until(ctx, patience, func(ctx context.Context) error {
		node, err := n.Client.CoreV1().Nodes().Get(ctx, name, metav1.GetOptions{})
		if err != nil {
			return err
		}
		if !ready(node) {
			return fmt.Errorf("%+v", node.Status.Conditions)
		}
		drivers, err := n.Client.StorageV1().CSINodes().Get(ctx, name, metav1.GetOptions{})
		if err != nil {
			return err
		}
		for _, d := range drivers.Spec.Drivers {
			if d.Name == driver.Name {
				return nil
			}
		}
		return errors.New("the node has no driver")
	})
	if err != nil {
		return fmt.Errorf("node %s is not ready: %w", name, err)
	}
	return nil
}

func ready(node *corev1.Node) bool {
	for _, c := range node.Status.Conditions {
		if c.Type == corev1.NodeReady {
			return c.Status == corev1.ConditionTrue
		}
	}
	return false
}

// emptied waits until nothing is left of the tests' namespaces, and none of their volumes.
func (n *nodes) emptied(ctx context.Context) error {
	return lab.Until(ctx, patience, func(ctx context.Context) error {
		volumes, err := n.Client.CoreV1().PersistentVolumes().List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		for _, v := range volumes.Items {
			return fmt.Errorf("volume %s is %s", v.Name, v.Status.Phase)
		}
		namespaces, err := n.Client.CoreV1().Namespaces().List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		for _, ns := range namespaces.Items {
			if strings.HasPrefix(ns.Name, prefix) {
				return fmt.Errorf("namespace %s is %s", ns.Name, ns.Status.Phase)
			}
		}
		return nil
	})
}

// patience is the timeout for every wait on an emulated node. It is generous because the machine
// may be busy.
const patience = 5 * time.Minute

// kubelet sends a request to a node's kubelet. Any status other than OK is an error.
func (n *nodes) kubelet(ctx context.Context, node, method, path string, query url.Values) (string, error) {
	client, err := rest.HTTPClientFor(&rest.Config{TLSClientConfig: rest.TLSClientConfig{Insecure: true}})
	if err != nil {
		return "", err
	}
	at := url.URL{Scheme: "https", Host: fmt.Sprintf("127.0.0.1:%d", kubelets[node]), Path: path, RawQuery: query.Encode()}
	r, err := http.NewRequestWithContext(ctx, method, at.String(), nil)
	if err != nil {
		return "", err
	}
	answer, err := client.Do(r)
	if err != nil {
		return "", err
	}
	defer func() { _ = answer.Body.Close() }()
	body, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("the kubelet of %s answers %s to %s: %s", node, answer.Status, path, body)
	}
	return string(body), err
}

// plugin is the pod of our driver on a node, as the DaemonSet made it.
func (n *nodes) plugin(ctx context.Context, node string) (*corev1.Pod, error) {
	pods, err := n.Client.CoreV1().Pods(lab.Namespace).List(ctx, metav1.ListOptions{
		LabelSelector: "app.kubernetes.io/component=node", FieldSelector: "spec.nodeName=" + node,
	})
	if err != nil {
		return nil, err
	}
	if len(pods.Items) != 1 {
		return nil, fmt.Errorf("%d pods of the driver are on %s", len(pods.Items), node)
	}
	return &pods.Items[0], nil
}

// reportNodes writes the ends of the nodes' logs.
func (n *nodes) reportNodes(w io.Writer) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for node := range kubelets {
		logs := map[string]string{"kubelet": "/logs/kubelet.log", "containerd": "/logs/containerd.log"}
		if p, err := n.plugin(ctx, node); err == nil {
			logs["driver"] = fmt.Sprintf("/containerLogs/%s/%s/driver", p.Namespace, p.Name)
		}
		for name, path := range logs {
			text, err := n.kubelet(ctx, node, http.MethodGet, path, nil)
			lines := strings.Split(strings.TrimSpace(text), "\n")
			fmt.Fprintf(w, "--- the end of the log of %s's %s (%v)\n%s\n", node, name, err, strings.Join(lines[max(0, len(lines)-60):], "\n"))
		}
	}
}
