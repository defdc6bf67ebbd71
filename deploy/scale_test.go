package deploy_test

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/engine"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

const storeServers = "StatefulSet/store-gabion-server"

// fiveServers returns the StatefulSet of an installation that has grown to five servers.
func fiveServers(t *testing.T, values string) *appsv1.StatefulSet {
	set := mustUpgrade(t, source(t), values)[storeServers].(*appsv1.StatefulSet)
	set.Spec.Replicas = new(int32(5))
	return set
}

func TestReplicasAreOmittedOnlyWhenSafe(t *testing.T) {
	const keep = "server: {scalePolicy: keep}"
	with, without := fiveServers(t, "server: {replicasField: set}"), fiveServers(t, "")
	policy := func(age time.Duration) runtime.Object {
		binding := mustUpgrade(t, source(t), keep)["MutatingAdmissionPolicyBinding/store-gabion-scale"]
		binding.SetCreationTimestamp(metav1.NewTime(time.Now().Add(-age)))
		return binding
	}
	first := pods(t, mustUpgrade(t, source(t), ""))
	for name, c := range map[string]struct {
		values string
		live   []runtime.Object
		want   *int32
	}{
		"new":                     {"", nil, nil},
		"new, without any policy": {"server: {scalePolicy: none}", nil, new(int32(3))},
		"omitted before":          {"", []runtime.Object{without}, nil},
		"set before":              {keep, []runtime.Object{with}, new(int32(5))},
		"policy not loaded yet":   {keep, []runtime.Object{with, policy(-time.Hour)}, new(int32(5))},
		"policy in force":         {keep, []runtime.Object{with, policy(time.Hour)}, nil},
		"set on request":          {"server: {replicasField: set}", []runtime.Object{without}, new(int32(5))},
	} {
		objects := mustUpgrade(t, source(t), c.values, c.live...)
		if got := objects[storeServers].(*appsv1.StatefulSet).Spec.Replicas; !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: the replicas are wrong; omitted: %t", name, got == nil)
		}
		if !reflect.DeepEqual(pods(t, objects), first) {
			t.Errorf("%s: a pod depends on the cluster's state, so a rollback would restart it", name)
		}
		if data := objects["ConfigMap/store-gabion-trust"].(*corev1.ConfigMap).Data; data != nil {
			t.Errorf("%s: the manifest would overwrite the servers' data with %v", name, data)
		}
	}
	if render(t, "")["StatefulSet/gabion-server"].(*appsv1.StatefulSet).Spec.Replicas == nil {
		t.Error("without access to the cluster, the field is omitted")
	}
}

func TestValuesThatWouldStopServers(t *testing.T) {
	scaled, fixed := fiveServers(t, "server: {replicasField: set}"), fiveServers(t, "server: {autoScale: false}")
	mustUpgrade(t, source(t), "server: {autoScale: false, replicas: 4}", fixed)
	for _, c := range []struct {
		values, want string
		live         runtime.Object
	}{
		{"server: {autoScale: false}", "set it to 5 now", scaled},
		{"controller: {enabled: false}", "set it to 5 now", scaled},
		{"server: {autoScale: false}", "set it to 4 now", fixed},
		{"server: {replicasField: omit}", "upgrade without omit first", scaled},
		{"server: {replicasField: omit, autoScale: false}", "set server.autoScale", fixed},
	} {
		if _, err := upgrade(t, source(t), c.values, c.live); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, not %q", c.values, err, c.want)
		}
	}
}

func TestScalePolicySuitsTheCluster(t *testing.T) {
	for _, c := range []struct {
		version, api string
		objects      int
	}{
		{"v1.29.9-eks-1", "", 0},
		{"v1.30.0-gke.1", "", 2},
		{"v1.36.0", "", 2}, // `helm template` claims its own version
		{"v1.36.0", "admissionregistration.k8s.io/v1/MutatingAdmissionPolicy", 4},
	} {
		cluster := &common.Capabilities{KubeVersion: common.KubeVersion{Version: c.version}, APIVersions: []string{c.api}}
		values, err := util.ToRenderValues(source(t), nil, common.ReleaseOptions{Name: "gabion"}, cluster)
		check(t, err)
		files, err := engine.Render(source(t), values)
		check(t, err)
		if got := strings.Count(files["gabion/templates/server/scalepolicy.yaml"], "\nkind: "); got != c.objects {
			t.Errorf("%+v: %d objects", c, got)
		}
	}
}

func TestUpgradeFromAnOlderChartIsRefused(t *testing.T) {
	unpartitioned, unpackaged, previous := fiveServers(t, ""), fiveServers(t, ""), fiveServers(t, "")
	unpartitioned.Spec.UpdateStrategy.RollingUpdate = nil
	unpackaged.Labels["helm.sh/chart"] = "gabion-0.1.0"
	previous.Labels["helm.sh/chart"] = "gabion-0.5.0"
	mustUpgrade(t, source(t), "", previous)
	for _, set := range []*appsv1.StatefulSet{unpartitioned, unpackaged} {
		if _, err := upgrade(t, source(t), "", set); err == nil || !strings.Contains(err.Error(), "store-gabion-server --cascade=foreground") {
			t.Errorf("got %v, want the command for a full stop", err)
		}
	}
}
