package lab

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/daemon"
)

// Namespace is where the chart is installed.
const Namespace = "gabion"

// Driver is one pod of the chart's controller, as processes of this machine: its containers with
// their arguments, its ServiceAccount and its name. The pod itself is never scheduled.
type Driver struct {
	Pod                                                     string
	Controller, Provisioner, Attacher, Resizer, Snapshotter *Process
}

func (d *Driver) processes() []*Process {
	return []*Process{d.Controller, d.Provisioner, d.Attacher, d.Resizer, d.Snapshotter}
}

// Start runs all containers, Stop ends them.
func (d *Driver) Start() {
	for _, p := range d.processes() {
		p.Start()
	}
}

// Stop ends all containers at once, as a node failure would.
func (d *Driver) Stop() {
	for _, p := range d.processes() {
		p.Stop()
	}
}

// RestartWith restarts all containers, with more flags for the controller until undo is called.
func (d *Driver) RestartWith(flags ...string) (undo func()) {
	restart := func(line []string) {
		d.Stop()
		d.Controller.line = line
		d.Start()
	}
	usual := d.Controller.line
	restart(slices.Concat(usual, flags))
	return func() { restart(usual) }
}

// valuesFor returns the chart values for running the servers and the controller outside Kubernetes.
func valuesFor(servers string, o Options) string {
	fence := fmt.Sprintf("{enabled: %t, grace: %s}", o.Fence > 0, max(o.Fence, time.Second))
	return fmt.Sprintf("server: {enabled: false}\nservers: [%s]\ncontroller: {nodeSelector: {gabion.dev/outside: \"true\"}, fenceDeadNodes: %s}\n"+
		"tls: {externalServers: true}\nsnapshots: {enabled: true, groups: true}\n%s",
		servers, fence, o.Values)
}

// install applies the chart and starts the servers. The servers need the chart's permissions, and
// the chart needs their addresses, so it is applied twice.
func (l *Lab) install(ctx context.Context, binary string, o Options) (err error) {
	if _, err := l.Client.CoreV1().Namespaces().Create(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: Namespace}}, metav1.CreateOptions{}); err != nil {
		return err
	}
	release := l.Release(Namespace)
	if err := release.Apply(ctx, valuesFor("unused.invalid:1", o)); err != nil {
		return err
	}
	if l.Cluster, err = startCluster(ctx, release, l.dir, binary, o); err != nil {
		return err
	}
	return release.Apply(ctx, valuesFor(l.Addresses(), o))
}

// controllers configures the two pods of the chart's controller. None is started.
func (l *Lab) controllers(ctx context.Context, programs string) (all []*Driver, err error) {
	var pods *corev1.PodList
	err = Until(ctx, Timeout, func(ctx context.Context) (err error) {
		pods, err = l.Client.CoreV1().Pods(Namespace).List(ctx, metav1.ListOptions{LabelSelector: "app.kubernetes.io/component=controller"})
		if err == nil && len(pods.Items) != 2 {
			err = fmt.Errorf("the controller has %d pods", len(pods.Items))
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, pod := range pods.Items {
		one, err := l.outside(ctx, &pod, programs)
		if err != nil {
			return nil, err
		}
		all = append(all, one)
	}
	return all, nil
}

// outside configures the containers of a controller pod as local processes.
func (l *Lab) outside(ctx context.Context, pod *corev1.Pod, programs string) (*Driver, error) {
	kubeconfig, err := l.Release(Namespace).kubeconfigOf(ctx, pod)
	if err != nil {
		return nil, err
	}
	identity, err := l.Release(Namespace).Flags(ctx, pod)
	if err != nil {
		return nil, err
	}
	variables := strings.NewReplacer("$(NAMESPACE)", Namespace, "$(POD_NAME)", pod.Name, "$(SERVERS)", l.Addresses())
	d := &Driver{Pod: pod.Name}
	socket := filepath.Join(l.dir, pod.Name[strings.LastIndexByte(pod.Name, '-')+1:]+".sock") // short: its path has 107 bytes at most
	for _, c := range pod.Spec.Containers {
		ports, err := daemon.FreePorts(1)
		if err != nil {
			return nil, err
		}
		http := fmt.Sprintf("127.0.0.1:%d", ports[0])
		// If a flag is repeated, the last value wins.
		var line []string
		var process **Process
		switch c.Name {
		case "driver":
			for i, arg := range c.Args {
				c.Args[i] = variables.Replace(arg)
			}
			process, line = &d.Controller, slices.Concat([]string{l.binary}, c.Command[1:], identity, c.Args)
			line = append(line, "--endpoint=unix://"+socket, "--http="+http, "--state="+filepath.Join(l.dir, pod.Name))
		case "provisioner":
			process, line = &d.Provisioner, append([]string{filepath.Join(programs, "csi-provisioner")}, c.Args...)
			line = append(line, "--capacity-poll-interval=1s", "--capacity-threads=8", "--kube-api-capacity-qps=50")
		case "attacher":
			process, line = &d.Attacher, append([]string{filepath.Join(programs, "csi-attacher")}, c.Args...)
		case "resizer":
			process, line = &d.Resizer, append([]string{filepath.Join(programs, "csi-resizer")}, c.Args...)
		case "snapshotter":
			process, line = &d.Snapshotter, append([]string{filepath.Join(programs, "csi-snapshotter")}, c.Args...)
		default:
			return nil, fmt.Errorf("pod %s has a container %s, and nobody knows its program", pod.Name, c.Name)
		}
		if c.Name != "driver" {
			line = append(line, "--kubeconfig="+kubeconfig, "--csi-address="+socket, "--http-endpoint="+http, "--v=4", "--kube-api-qps=50", "--kube-api-burst=100",
				"--leader-election-namespace="+Namespace, "--leader-election-lease-duration=6s", "--leader-election-renew-deadline=4s", "--leader-election-retry-period=500ms")
		}
		// Sidecars identify each other by host name.
		*process = newProcess(l.dir, pod.Name+"-"+c.Name, append([]string{"unshare", "--uts", "sh", "-c", `hostname "$0"; exec "$@"`, pod.Name}, line...)...)
		(*process).env = []string{"NAMESPACE=" + Namespace, "POD_NAME=" + pod.Name}
	}
	for _, p := range d.processes() {
		if p == nil {
			return nil, fmt.Errorf("pod %s has no driver, provisioner, attacher, resizer or snapshotter", pod.Name)
		}
	}
	return d, nil
}
