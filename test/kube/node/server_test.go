package node_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// A server deployed by the chart bootstraps a cluster with TLS, and its replacement pod reuses the
// data on the node. The chart's probes determine readiness, and the pod's CLI needs no set-up.
func TestServerAsPod(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	label := []byte(`{"metadata":{"labels":{"gabion.dev/server":"true"}}}`)
	_, err := there.Client.CoreV1().Nodes().Patch(t.Context(), "vm-a", types.MergePatchType, label, metav1.PatchOptions{})
	s.check(err)
	s.serverSet()
	pods := there.Client.CoreV1().Pods(s.name)
	ready := new(corev1.Pod)
	var cluster string
	for range 2 {
		s.until("the server is ready", func(ctx context.Context) error {
			p, err := pods.Get(ctx, "gabion-server-0", metav1.GetOptions{})
			if err != nil {
				return err
			}
			for _, c := range p.Status.Conditions {
				if c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue && p.UID != ready.UID {
					ready = p
					return nil
				}
			}
			return fmt.Errorf("it is not: %+v", p.Status.ContainerStatuses)
		})
		trust, err := there.Client.CoreV1().ConfigMaps(s.name).Get(t.Context(), "gabion-trust", metav1.GetOptions{})
		s.check(err)
		status, err := runIn(t.Context(), ready, "server", "gabion status")
		s.check(err)
		id := trust.Data["cluster"]
		if trust.Data["mode"] != "required" || !strings.Contains(status, id) || cluster != "" && id != cluster {
			t.Errorf("the cluster was %q, the ConfigMap has %v, and the status is:\n%s", cluster, trust.Data, status)
		}
		cluster = id
		s.check(pods.Delete(t.Context(), "gabion-server-0", metav1.DeleteOptions{}))
	}
}

// serverSet installs the chart with one server in the test's namespace.
func (s *space) serverSet() {
	s.Helper()
	values := nodelab.ImageValues() +
		"server: {replicas: 1, defaultReplicas: 1, hostNetwork: true, directory: /data/gabion, requireMounts: false, terminationGracePeriodSeconds: 30}\n" +
		"controller: {enabled: false}\nnode: {enabled: false}"
	s.check(there.Release(s.name).Apply(s.Context(), values, func(o *unstructured.Unstructured) {
		if o.GetKind() == "StatefulSet" { // its disk is a directory
			s.check(unstructured.SetNestedSlice(o.Object, []any{map[string]any{
				"name": "disk", "image": vm.Image, "imagePullPolicy": "Never", "command": []any{"mkdir", "-p", "/data/gabion/disks/1"},
				"volumeMounts": []any{map[string]any{"name": "gabion", "mountPath": "/data/gabion"}},
			}}, "spec", "template", "spec", "initContainers"))
		}
	}))
}
