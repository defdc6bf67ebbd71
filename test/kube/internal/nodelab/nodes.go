// Package nodelab is a lab whose nodes are virtual machines, so that pods use real devices.
package nodelab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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
	"github.com/gabion-storage/gabion/test/kube/internal/services"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// address is the address at which the nodes reach this host, on a private network.
const address = "10.77.0.1"

// Lab is a lab with virtual machines that run pods.
type Lab struct {
	*lab.Lab
	machine  *vm.Machine
	Machines map[string]*lab.Process
	kubelets map[string]string // HOST:PORT of each node's kubelet
	NoAPI    atomic.Bool       // pods cannot connect to the API server; kubelets still can
}

// Start starts three servers and one node for each given rack: vm-a, vm-b and vm-c. It does not
// wait for the nodes. Close ends everything, also after an error.
func Start(ctx context.Context, o lab.Options, racks ...string) (*Lab, error) {
	o.Racks, o.Address, o.Values = []string{"r1", "r2", "r3"}, address, ImageValues()+o.Values
	n, err := start(ctx, o, lab.Start)
	if err != nil {
		return n, err
	}
	for i, rack := range racks {
		if err := n.Boot(ctx, Node{Name: lab.Kubelets[i], Number: i, Rack: rack}); err != nil {
			return n, err
		}
	}
	return n, nil
}

// StartEmpty is Start without Gabion and without nodes.
func StartEmpty(ctx context.Context, o lab.Options) (*Lab, error) {
	return start(ctx, o, lab.StartEmpty)
}

func start(ctx context.Context, o lab.Options, startLab func(context.Context, lab.Options) (*lab.Lab, error)) (*Lab, error) {
	n := &Lab{Lab: new(lab.Lab), Machines: map[string]*lab.Process{}, kubelets: map[string]string{}}
	if err := json.Unmarshal([]byte(os.Getenv(inside)), &n.machine); err != nil {
		return n, fmt.Errorf("%s: %w", inside, err)
	}
	if err := ip("link set lo up", "addr add "+address+"/32 dev lo", "addr add "+lab.ServiceIP+"/32 dev lo"); err != nil {
		return n, err
	}
	err := os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0) // between nodes on User-mode Linux
	if err != nil {
		return n, err
	}
	if n.Lab, err = startLab(ctx, o); err != nil {
		return n, err
	}
	return n, services.ForwardAPI(n.Port, &n.NoAPI)
}

// RoutePods makes this host the router and the DNS server of a pod network. A node on User-mode
// Linux whose address ends in N has the subnet 10.244.N.0/24, and must set it up itself.
func (n *Lab) RoutePods() error {
	if err := ip("addr add " + services.DNS + "/32 dev lo"); err != nil {
		return err
	}
	return services.ServeDNS(n.Client)
}

// ip runs each command with the program of that name.
func ip(commands ...string) error {
	for _, command := range commands {
		if out, err := exec.Command("ip", strings.Fields(command)...).CombinedOutput(); err != nil {
			return fmt.Errorf("ip %s: %w: %s", command, err, out)
		}
	}
	return nil
}

// ImageValues returns the chart values that select the guests' image.
func ImageValues() string {
	image, tag, _ := strings.Cut(vm.Image, ":")
	return fmt.Sprintf("image: {repository: %s, tag: %s, pullPolicy: Never}\n", image, tag)
}

// Node describes one boot of a node.
type Node struct {
	Name   string // one of lab.Kubelets
	Number int    // from 0; selects its address and its kubelet's port
	Rack   string
	// Only for User-mode Linux:
	KeepData bool     // see host.Machine
	Disks    []string // files that the guest gets as /dev/ubdd, /dev/ubde and so on
}

// Boot starts a node, and does not wait for it. If the node has run before, stop it first.
func (n *Lab) Boot(ctx context.Context, node Node) (err error) {
	at, port := "127.0.0.1", 10250+node.Number // the emulator forwards the port
	var line []string
	if n.machine.Kernel.UserMode {
		last := 11 + node.Number
		at = fmt.Sprint("10.77.0.", last)
		if n.Machines[node.Name] == nil {
			if err := ip("tuntap add "+node.Name+" mode tap", "link set "+node.Name+" up", "route add "+at+" dev "+node.Name,
				fmt.Sprintf("route add 10.244.%d.0/24 via %s", last, at)); err != nil {
				return err
			}
		}
		own := *n.machine.Machine
		own.KeepData = node.KeepData
		for i, disk := range node.Disks {
			own.Append += fmt.Sprintf(" ubd%c=%s", 'd'+i, disk)
		}
		line, err = (&vm.Machine{Machine: &own}).UserModeNode(ctx, node.Name, node.Rack, node.Number, at, address, lab.ServiceIP, port)
	} else {
		line, err = n.machine.Node(ctx, node.Name, node.Rack, n.Port, port)
	}
	if err != nil {
		return err
	}
	n.Machines[node.Name], n.kubelets[node.Name] = n.Run(node.Name, line...), fmt.Sprint(at, ":", port)
	return nil
}

// Isolate drops all packets from and to a node on User-mode Linux, until heal is called.
func (n *Lab) Isolate(name string) (heal func() error, err error) {
	at, _, _ := strings.Cut(n.kubelets[name], ":")
	heal = func() error { return ip("route replace " + at + " dev " + name) }
	// The reverse path filter drops the packets of a source without a route.
	return heal, errors.Join(os.WriteFile("/proc/sys/net/ipv4/conf/"+name+"/rp_filter", []byte("1"), 0), ip("route replace blackhole "+at))
}

// maxLockups is how often a node is booted again because its kernel has locked up.
const maxLockups = 2

// WaitReady waits until a node accepts pods with Gabion volumes. It reports each lockup of the
// node's kernel.
func (n *Lab) WaitReady(ctx context.Context, name string) error {
	lockups := 0
	err := lab.Until(ctx, Timeout, func(ctx context.Context) error {
		if now := vm.Lockups(n.Machines[name].Log()); now > lockups {
			lockups = now
			fmt.Fprintf(os.Stderr, "the kernel of %s locked up in boot %d\n", name, lockups)
		}
		if lockups > maxLockups {
			return nil // ends the wait
		}
		node, err := n.Client.CoreV1().Nodes().Get(ctx, name, metav1.GetOptions{})
		if err != nil {
			return err
		}
		if !Ready(node) {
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
	if lockups > maxLockups {
		err = fmt.Errorf("its kernel locked up in %d boots", lockups)
	}
	if err != nil {
		return fmt.Errorf("node %s is not ready: %w", name, err)
	}
	return nil
}

// Ready reports whether a node has the condition Ready.
func Ready(node *corev1.Node) bool {
	for _, c := range node.Status.Conditions {
		if c.Type == corev1.NodeReady {
			return c.Status == corev1.ConditionTrue
		}
	}
	return false
}

// Timeout limits every wait on an emulated node. It only has to end a hung test. Six
// tests share one node, so on a slow host a single wait can last as long as all of them together.
const Timeout = 12 * time.Minute

// Kubelet sends a request to a node's kubelet. Any status other than OK is an error.
func (n *Lab) Kubelet(ctx context.Context, node, method, path string, query url.Values) (string, error) {
	client, err := rest.HTTPClientFor(&rest.Config{TLSClientConfig: rest.TLSClientConfig{Insecure: true}})
	if err != nil {
		return "", err
	}
	at := url.URL{Scheme: "https", Host: n.kubelets[node], Path: path, RawQuery: query.Encode()}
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

// Plugin is the pod of our driver on a node, as the DaemonSet made it.
func (n *Lab) Plugin(ctx context.Context, node string) (*corev1.Pod, error) {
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

// ReportNodes writes the ends of the nodes' logs.
func (n *Lab) ReportNodes(w io.Writer) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for node := range n.Machines {
		logs := map[string]string{"kubelet": "/logs/kubelet.log", "containerd": "/logs/containerd.log"}
		if p, err := n.Plugin(ctx, node); err == nil {
			logs["driver"] = fmt.Sprintf("/containerLogs/%s/%s/driver", p.Namespace, p.Name)
		}
		for name, path := range logs {
			text, err := n.Kubelet(ctx, node, http.MethodGet, path, nil)
			lines := strings.Split(strings.TrimSpace(text), "\n")
			fmt.Fprintf(w, "--- the end of the log of %s's %s (%v)\n%s\n", node, name, err, strings.Join(lines[max(0, len(lines)-60):], "\n"))
		}
	}
}
