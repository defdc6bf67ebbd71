package node_test

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/deploy"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// A server deployed by the chart bootstraps a cluster, and its replacement pod reuses the data on
// the node. The chart's probes determine readiness.
func TestServerAsPod(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	label := []byte(`{"metadata":{"labels":{"gabion.dev/server":"true"}}}`)
	_, err := there.Client.CoreV1().Nodes().Patch(t.Context(), "vm-a", types.MergePatchType, label, metav1.PatchOptions{})
	s.check(err)
	s.serverSet()
	pods := there.Client.CoreV1().Pods(lab.Namespace)
	var was types.UID
	var cluster string
	for range 2 {
		s.until("the server is ready", func(ctx context.Context) error {
			p, err := pods.Get(ctx, "gabion-server-0", metav1.GetOptions{})
			if err != nil {
				return err
			}
			for _, c := range p.Status.Conditions {
				if c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue && p.UID != was {
					was = p.UID
					return nil
				}
			}
			return fmt.Errorf("it is not: %+v", p.Status.ContainerStatuses)
		})
		log, err := there.kubelet(t.Context(), "vm-a", http.MethodGet, "/containerLogs/"+lab.Namespace+"/gabion-server-0/server", nil)
		s.check(err)
		id := regexp.MustCompile(`"cluster_id":"[^"]+"`).FindString(log)
		if id == "" || cluster != "" && id != cluster {
			t.Errorf("it is of %s, and was of %s:\n%s", id, cluster, log)
		}
		cluster = id
		s.check(pods.Delete(t.Context(), "gabion-server-0", metav1.DeleteOptions{}))
	}
}

// serverSet applies the chart with one server, alongside the lab's installation, and removes the
// pod at the end.
func (s *space) serverSet() {
	s.Helper()
	image, tag, _ := strings.Cut(vm.Image, ":")
	manifests, _, err := deploy.Render(fmt.Sprintf("image: {repository: %s, tag: %s, pullPolicy: Never}\n", image, tag) +
		"server: {replicas: 1, defaultReplicas: 1, hostNetwork: true, directory: /data/gabion, terminationGracePeriodSeconds: 30}\n" +
		"controller: {enabled: false}\nnode: {enabled: false}\nstorageClasses: {gabion: null, gabion-rack: null, gabion-single: null}")
	s.check(err)
	manifests = strings.NewReplacer("gabion-addresses", "pod-addresses", "gabion-rack-reader", "pod-rack-reader").Replace(manifests)
	objects, err := lab.ParseManifests([]byte(manifests))
	s.check(err)
	applier, err := there.NewApplier()
	s.check(err)
	for _, o := range objects {
		switch o.GetKind() {
		case "CSIDriver":
			continue
		case "StatefulSet": // its disk is a directory
			s.check(unstructured.SetNestedSlice(o.Object, []any{map[string]any{
				"name": "disk", "image": vm.Image, "imagePullPolicy": "Never", "command": []any{"mkdir", "-p", "/data/gabion/disks/1"},
				"volumeMounts": []any{map[string]any{"name": "gabion", "mountPath": "/data/gabion"}},
			}}, "spec", "template", "spec", "initContainers"))
		}
		s.check(applier.Apply(s.Context(), o, false))
	}
	s.Cleanup(func() {
		if err := there.Client.AppsV1().StatefulSets(lab.Namespace).Delete(context.Background(), "gabion-server", metav1.DeleteOptions{}); err != nil {
			s.Error(err)
		}
	})
}
