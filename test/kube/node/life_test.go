package node_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// A pod reads the previous pod's data, and deleting the claim deletes the volume.
func TestDataOutlivesPod(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", "256Mi")
	s.pod("writer", script("vm-a", "grep ' /data ' /proc/mounts >&2; dd if=/dev/urandom of=/data/f bs=1M count=16 status=none; sync /data/f; sha256sum /data/f", "data"))
	s.comes("writer", corev1.PodSucceeded)
	wrote := s.log("writer")
	s.end("writer")
	s.pod("reader", script("vm-a", "sha256sum /data/f", "data"))
	s.comes("reader", corev1.PodSucceeded)
	if read := s.log("reader"); read == "" || !strings.HasSuffix(wrote, read) {
		t.Errorf("wrote %q, read %q", wrote, read)
	}
}

// The pods of a StatefulSet, one on each node, are replaced one after the other, and each finds its
// own volume again.
func TestRollingRestart(t *testing.T) {
	s := newSpace(t)
	s.check(there.WaitReady(s.Context(), "vm-b"))
	s.set("web", 2, &corev1.Affinity{PodAntiAffinity: &corev1.PodAntiAffinity{RequiredDuringSchedulingIgnoredDuringExecution: []corev1.PodAffinityTerm{{
		TopologyKey: corev1.LabelHostname, LabelSelector: &metav1.LabelSelector{MatchLabels: map[string]string{"app": "web"}},
	}}}}, "hostname >>/data/starts; sync /data/starts; sleep infinity")
	sets := there.Client.AppsV1().StatefulSets(s.name)
	updated := func(ctx context.Context) error {
		set, err := sets.Get(ctx, "web", metav1.GetOptions{})
		if now := set.Status; err == nil && (now.ObservedGeneration < set.Generation || now.UpdatedReplicas < 2 || now.ReadyReplicas < 2) {
			err = fmt.Errorf("%+v", now)
		}
		return err
	}
	s.until("both pods ready", updated)
	again := []byte(`{"spec":{"template":{"metadata":{"annotations":{"kubectl.kubernetes.io/restartedAt":"now"}}}}}`)
	_, err := sets.Patch(s.Context(), "web", types.StrategicMergePatchType, again, metav1.PatchOptions{})
	s.check(err)
	s.until("both pods replaced", updated)
	nodes := map[string]bool{}
	for _, pod := range []string{"web-0", "web-1"} {
		starts := strings.Fields(s.run(pod, "cat /data/starts"))
		if len(starts) != 2 || starts[0] != starts[1] {
			t.Errorf("%s started on %v", pod, starts)
		}
		nodes[starts[0]] = true
	}
	if len(nodes) != 2 {
		t.Errorf("both are on %v", nodes)
	}
}
