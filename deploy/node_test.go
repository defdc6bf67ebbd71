package deploy_test

import (
	"fmt"
	"slices"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"
	storagev1 "k8s.io/api/storage/v1"
)

// The node plugin runs on every node, so it gets only the cluster-wide rights that it uses.
func TestNodePluginRights(t *testing.T) {
	objects := render(t, everything)
	var got []string
	for _, o := range objects {
		b, ok := o.(*rbacv1.ClusterRoleBinding)
		if !ok || !slices.ContainsFunc(b.Subjects, func(s rbacv1.Subject) bool { return s.Name == "gabion-node" }) {
			continue
		}
		for _, rule := range objects["ClusterRole/"+b.RoleRef.Name].(*rbacv1.ClusterRole).Rules {
			got = append(got, fmt.Sprint(rule.Verbs, rule.Resources))
		}
	}
	slices.Sort(got)
	if want := []string{"[create] [events]", "[get] [nodes]", "[get] [persistentvolumes]"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestOneValueEnablesSharedFileSystems(t *testing.T) {
	for values, on := range map[string]bool{"": false, "nfs: null": false, "nfs: {enabled: true}": true} {
		all := pods(t, render(t, values))
		node, controller := all["DaemonSet/gabion-node"].Containers[0].Args, all["Deployment/gabion-controller"].Containers[0].Args
		if slices.Contains(controller, "--nfs") != on || slices.Contains(node, "--nfs") != on || slices.Contains(node, "--nfs-port=7403") != on {
			t.Errorf("%q: the controller has %q, and the node %q", values, controller, node)
		}
	}
}

func TestDriverAcceptsSELinuxContexts(t *testing.T) {
	if on := render(t, "")["CSIDriver/csi.gabion.dev"].(*storagev1.CSIDriver).Spec.SELinuxMount; on == nil || !*on {
		t.Error("the CSIDriver does not set seLinuxMount")
	}
}
