package control_test

import (
	"context"
	"fmt"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/deploy"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The API server accepts every variant of the chart, with no unknown field or invalid value.
func TestManifests(t *testing.T) {
	t.Parallel()
	applier, err := there.NewApplier()
	testkit.Check(t, err)
	for name, values := range map[string]string{
		"default":   "",
		"insecure":  "insecure: true",
		"tls":       "tls: {plainNBD: true, certificateLifetime: 720h, serverSecret: own}",
		"snapshots": "snapshots: {enabled: true, deletionPolicy: Retain}",
		"fencing":   "controller: {fenceDeadNodes: {enabled: true}}",
		"network":   "server: {hostNetwork: true}\nnetworkPolicy: {metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]}",
		"class": "storageClasses: {other: {default: true, reclaimPolicy: Retain, volumeBindingMode: Immediate, mountOptions: [discard], " +
			"allowedTopologies: [{matchLabelExpressions: [{key: topology.gabion.dev/rack, values: [r1]}]}]}}",
	} {
		t.Run(name, func(t *testing.T) {
			manifests, _, err := deploy.Render(values)
			testkit.Check(t, err)
			objects, err := lab.ParseManifests([]byte(manifests))
			testkit.Check(t, err)
			for _, o := range objects {
				if err := applier.Apply(t.Context(), o, true); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

// One of the two controller pods is active. When its node dies, the other takes over.
func TestStandby(t *testing.T) {
	s := newSpace(t)
	class := s.class(nil)
	there.Standby.Start()
	defer func() {
		there.Driver.Start()
		there.Standby.Stop()
	}()
	s.leads(there.Driver.Pod)
	s.claim("before", class, "1Gi")
	v := s.bound("before")
	there.Driver.Stop()
	s.claim("after", class, "1Gi")
	s.bound("after")
	s.pod("p", []string{"before"}, on("n1"))
	s.attached(v.Name, "n1")
	s.leads(there.Standby.Pod)
}

// leads waits until a pod's provisioner, attacher, resizer and snapshotter are the leaders.
func (s *space) leads(pod string) {
	s.Helper()
	s.until(pod+" does not lead", func(ctx context.Context) error {
		leases, err := there.Client.CoordinationV1().Leases(lab.Namespace).List(ctx, metav1.ListOptions{FieldSelector: "metadata.name!=gabion-claim-events"})
		if err != nil {
			return err
		}
		var holders []string
		held := 0
		for _, l := range leases.Items {
			if holder := *l.Spec.HolderIdentity; holder == pod {
				held++
			} else {
				holders = append(holders, holder)
			}
		}
		if held != 4 {
			return fmt.Errorf("others do: %q", holders)
		}
		return nil
	})
}
