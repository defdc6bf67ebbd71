// Package standin replaces the kubelets of a lab. It runs the first container of each pod as a
// process with its own loopback address, and with the pod's command, environment, volumes, tokens,
// startup and readiness probes, and preStop hook. It reports the other containers as running.
//
// The caller must be root, in a network namespace of its own.
package standin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

const (
	syncPause = 500 * time.Millisecond
	hostsSize = 4096 // the file is bind-mounted, so it is overwritten in place
)

// Kubelet runs the pods of the chart's namespace, on all nodes.
type Kubelet struct {
	Plane  *lab.ControlPlane
	Dir    string
	Subnet byte // pods get addresses in 127.Subnet.0.0/16
	// Image returns the directory of an image's programs, or "" if the node cannot pull it.
	Image func(node, image string) string
	// Stopping is called before a started container gets SIGTERM, with the other started pods.
	Stopping func(pod *corev1.Pod, others []*corev1.Pod)
	// Unready has the UIDs of the pods whose readiness probe fails, as its keys.
	Unready sync.Map

	mu   sync.Mutex
	pods map[types.UID]*pod // also those that have ended
}

// Run runs pods until ctx ends, and then kills them.
func (k *Kubelet) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	for ; ctx.Err() == nil; wait.Sleep(ctx, syncPause) {
		list, err := k.Plane.Client.CoreV1().Pods(lab.Namespace).List(ctx, metav1.ListOptions{})
		if err != nil {
			continue
		}
		added := k.update(list.Items)
		if err := k.writeHosts(); err != nil {
			fmt.Fprintln(os.Stderr, "standin:", err)
		}
		for _, p := range added {
			running.Go(func() { p.run(ctx) })
		}
	}
}

// update returns the pods that are new, and tells the others of their deletion.
func (k *Kubelet) update(list []corev1.Pod) (added []*pod) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.pods == nil {
		k.pods = map[types.UID]*pod{}
	}
	wanted := map[types.UID]bool{}
	for _, object := range list {
		wanted[object.UID] = object.DeletionTimestamp == nil
		if n := len(k.pods) + 1; k.pods[object.UID] == nil && object.Spec.NodeName != "" {
			p := &pod{Pod: &object, kubelet: k, dir: filepath.Join(k.Dir, fmt.Sprint("pod", n)), ip: fmt.Sprintf("127.%d.%d.%d", k.Subnet, n/200, n%200+1)}
			p.wanted, p.delete = context.WithCancel(context.Background())
			k.pods[object.UID], added = p, append(added, p)
		}
	}
	for uid, p := range k.pods {
		if !wanted[uid] {
			p.delete()
		}
	}
	return added
}

// writeHosts stands in for the DNS records of a headless Service.
func (k *Kubelet) writeHosts() error {
	hosts := []byte("127.0.0.1 localhost\n")
	for _, p := range k.where(func(p *pod) bool { return p.Spec.Subdomain != "" && !p.ended.Load() }) {
		hosts = fmt.Appendf(hosts, "%s %s.%s %[3]s\n", p.ip, p.Spec.Hostname, p.Spec.Subdomain)
	}
	f, err := os.OpenFile(filepath.Join(k.Dir, "hosts"), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(append(hosts, bytes.Repeat([]byte("\n"), hostsSize-len(hosts))...))
	return errors.Join(err, f.Close())
}

func (k *Kubelet) where(holds func(*pod) bool) (found []*pod) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, p := range k.pods {
		if holds(p) {
			found = append(found, p)
		}
	}
	return found
}

// announceStop calls Stopping. Of two concurrent stops, the second does not find the first started.
func (k *Kubelet) announceStop(p *pod) {
	if !p.started.Swap(false) {
		return
	}
	var others []*corev1.Pod
	for _, other := range k.where(func(other *pod) bool { return other.started.Load() }) {
		others = append(others, other.Pod)
	}
	k.Stopping(p.Pod, others)
}

// Exec runs a command in any started container of a name, and returns its output.
func (k *Kubelet) Exec(ctx context.Context, container string, line ...string) (string, error) {
	pods := k.where(func(p *pod) bool { return p.started.Load() && p.container().Name == container })
	if len(pods) == 0 {
		return "", fmt.Errorf("no container %s has started", container)
	}
	out, err := pods[0].command(ctx, line).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%q in %s: %w: %s", line, pods[0].Name, err, out)
	}
	return string(out), err
}

// Logs returns the output of the pods that still exist, by name.
func (k *Kubelet) Logs() map[string]string {
	logs := map[string]string{}
	for _, p := range k.where(func(p *pod) bool { return !p.ended.Load() }) {
		text, _ := os.ReadFile(p.logFile())
		logs[p.Name+" on "+p.Spec.NodeName] = string(text)
	}
	return logs
}
