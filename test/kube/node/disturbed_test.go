package node_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// writer writes numbers, each of which is durable before the next, and ends with the first error.
const writer = "n=0; while true; do n=$((n+1)); echo $n >>/data/log; sync /data/log; echo $n; done"

// written is the last number that a writer has made durable.
func (s *space) written(ctx context.Context, pod, node string) (int, error) {
	last, err := there.Kubelet(ctx, node, http.MethodGet, fmt.Sprintf("/containerLogs/%s/%s/c", s.name, pod), url.Values{"tailLines": {"1"}})
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(strings.TrimSpace(last))
}

// writes waits until a writer completes a write that it started after this call.
func (s *space) writes(pod, node string) {
	s.Helper()
	from := 0
	s.until("writing", func(ctx context.Context) error {
		p, err := there.Client.CoreV1().Pods(s.name).Get(ctx, pod, metav1.GetOptions{})
		if err != nil {
			return err
		}
		if p.Status.Phase == corev1.PodFailed {
			s.Errorf("the writer failed: %+v", p.Status.ContainerStatuses)
			return nil
		}
		now, err := s.written(ctx, pod, node)
		switch {
		case err != nil:
			return err
		case from == 0:
			from = now
		case now > from+1:
			return nil
		}
		return fmt.Errorf("it wrote %d", now)
	})
}

// A writing pod is unaffected by failures of the components around it. The new node plugin never
// reaches the Kubernetes API, so it reconnects the device with the credentials of the old one.
func TestWriterUndisturbed(t *testing.T) {
	s := newSpace(t)
	s.claim("data", "256Mi")
	s.pod("writer", script("vm-a", writer, "data"))
	s.comes("writer", corev1.PodRunning)
	s.writes("writer", "vm-a")
	there.NoAPI.Store(true)
	defer there.NoAPI.Store(false)
	for _, trouble := range []struct {
		name string
		make func(*space)
	}{
		{"the node plugin replaced", replacePlugin},
		{"a server killed", killServer},
		{"the kubelet killed", killKubelet},
		{"the controller killed", func(*space) { there.Driver.Stop(); there.Driver.Start() }},
	} {
		trouble.make(s)
		s.done("%s", trouble.name)
		s.writes("writer", "vm-a")
	}
	s.run("writer", "n=$(wc -l </data/log); head -n $n /data/log >/tmp/log; seq $n | cmp - /tmp/log")
}

// killServer kills the primary of the claim's volume, and restarts it after the failover.
func killServer(s *space) {
	v := s.volume("data")
	g, err := there.API.GetVolume(s.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.Spec.CSI.VolumeHandle}})
	s.check(err)
	for _, server := range there.Servers {
		if server.Node == g.GetGrant().GetNode() {
			server.Kill()
			s.Cleanup(func() { s.check(server.Start(context.Background())) })
			return
		}
	}
	s.Fatalf("nobody serves the volume: %v", g)
}

func replacePlugin(s *space) {
	old, err := there.Plugin(s.Context(), "vm-a")
	s.check(err)
	s.check(there.Client.CoreV1().Pods(old.Namespace).Delete(s.Context(), old.Name, metav1.DeleteOptions{}))
	s.until("another plugin ready", func(ctx context.Context) error {
		p, err := there.Plugin(ctx, "vm-a")
		if err != nil {
			return err
		}
		for _, c := range p.Status.Conditions {
			if c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue && p.Name != old.Name {
				return nil
			}
		}
		return fmt.Errorf("%s: %+v", p.Name, p.Status.ContainerStatuses)
	})
}

// killKubelet kills the kubelet of a node, which starts another one.
func killKubelet(s *space) {
	p, err := there.Plugin(s.Context(), "vm-a")
	s.check(err)
	if _, err := runIn(s.Context(), p, "driver", "pkill -KILL -f ^kube.kubelet"); err == nil {
		s.Error(errors.New("the kubelet outlived its end"))
	}
}
