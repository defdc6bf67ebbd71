package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	chart "helm.sh/helm/v4/pkg/chart/v2"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	"helm.sh/helm/v4/pkg/engine"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/kubernetes/scheme"

	"github.com/gabion-storage/gabion/deploy"
)

// installed answers the templates' lookups.
type installed struct{ dynamic.Interface }

func (i installed) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	resource, _ := meta.UnsafeGuessKindToResource(schema.FromAPIVersionAndKind(apiVersion, kind))
	return i.Resource(resource), true, nil
}

func source(t *testing.T) *chart.Chart {
	t.Helper()
	c, err := loader.Load("helm/gabion")
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// upgrade renders the release `store` as `helm upgrade` does, with its hooks.
func upgrade(t *testing.T, c *chart.Chart, values string, live ...runtime.Object) (map[string]object, error) {
	t.Helper()
	given, err := common.ReadValues([]byte(values))
	if err == nil {
		err = chartutil.ProcessDependencies(c, given)
	}
	if err != nil {
		t.Fatal(err)
	}
	all, err := util.ToRenderValues(c, given, common.ReleaseOptions{Name: "store", Namespace: "ns", IsUpgrade: true}, nil)
	if err != nil {
		return nil, err
	}
	files, err := engine.RenderWithClientProvider(c, all, installed{fake.NewSimpleDynamicClient(scheme.Scheme, live...)})
	var documents []string
	for name, text := range files {
		if text = strings.TrimSpace(text); text != "" && filepath.Base(name) != "NOTES.txt" {
			documents = append(documents, strings.TrimPrefix(text, "---\n"))
		}
	}
	if documents == nil {
		return nil, err
	}
	return decode(t, strings.Join(documents, "\n---\n")), err
}

func mustUpgrade(t *testing.T, c *chart.Chart, values string, live ...runtime.Object) map[string]object {
	t.Helper()
	objects, err := upgrade(t, c, values, live...)
	if err != nil {
		t.Fatal(err)
	}
	return objects
}

func TestUpgradeKeepsTheNumberOfServers(t *testing.T) {
	const name = "StatefulSet/store-gabion-server"
	live := mustUpgrade(t, source(t), "server: {replicas: 5, replicasField: set}")[name]
	for values, want := range map[string]int32{"": 5, "server: {replicas: 7}": 5, "server: {autoScale: false, replicas: 6}": 6} {
		if got := *mustUpgrade(t, source(t), values, live)[name].(*appsv1.StatefulSet).Spec.Replicas; got != want {
			t.Errorf("%q: %d servers, not %d", values, got, want)
		}
	}
	addresses := mustUpgrade(t, source(t), "", live)["ConfigMap/store-gabion-addresses"].(*corev1.ConfigMap)
	if servers := addresses.Data["servers"]; strings.Count(servers, ":7400") != 5 {
		t.Errorf("the servers are %s", servers)
	}
	if endpoints := addresses.Data["endpoints"]; endpoints != addresses.Data["servers"]+",store-gabion-server:7400" {
		t.Errorf("clients cannot reach further servers through %s", endpoints)
	}
}

func TestUpgradeKeepsTheNames(t *testing.T) {
	live := mustUpgrade(t, source(t), "")["ConfigMap/store-gabion-addresses"]
	mustUpgrade(t, source(t), "fullnameOverride: store-gabion", live)
	if _, err := upgrade(t, source(t), "nameOverride: disks", live); err == nil || !strings.Contains(err.Error(), "set fullnameOverride to store-gabion") {
		t.Errorf("renaming: %v", err)
	}
}

// With --reuse-values, the values that the installed release lacks are absent.
func TestAbsentValuesMeanTheirDefaults(t *testing.T) {
	const pod = "podLabels: null, podAnnotations: null, affinity: null, env: null, extraVolumes: null, extraVolumeMounts: null"
	const absent = `{enabled: null, global: null, nameOverride: null, fullnameOverride: null, commonLabels: null,
  requireRackLabel: null, ui: null, resourceQuota: null, uninstallGuard: null,
  image: {digest: null, architecture: null}, snapshots: {labels: null},
  server: {scalePolicy: null, replicasField: null, rebuildAfter: null,
    autoScale: null, devices: null, nodeDevices: null, overcommitLimit: null, storageNetwork: null, ` + pod + `},
  controller: {` + pod + `}, node: {priorityClassName: null, ` + pod + `}}`
	want, _, _ := deploy.Render("")
	if got, _, err := deploy.Render(absent); err != nil || got != want {
		t.Errorf("the manifests differ from the default ones: %v", err)
	}
	if mustUpgrade(t, source(t), absent)["Job/store-gabion-guard"] == nil {
		t.Error("there is no uninstall guard")
	}
}

func TestAsDependency(t *testing.T) {
	parent := func() *chart.Chart {
		gabion := source(t)
		c := &chart.Chart{Metadata: &chart.Metadata{
			APIVersion: "v2", Name: "platform", Version: "1.0.0",
			Dependencies: []*chart.Dependency{{Name: "gabion", Version: gabion.Metadata.Version, Condition: "gabion.enabled"}},
		}}
		c.AddDependency(gabion)
		return c
	}
	if objects := mustUpgrade(t, parent(), "gabion: {enabled: false}"); len(objects) > 0 {
		t.Errorf("a disabled dependency has %d objects", len(objects))
	}
	all := pods(t, mustUpgrade(t, parent(), `
global: {imageRegistry: "mirror.example:5000/all", imagePullSecrets: [pull], ofTheParent: 1}
gabion:
  enabled: true
  server: {devices: [/dev/a]}
  snapshots: {enabled: true}
  ui: {enabled: true, passwordSecret: a, plainHTTP: true}`))
	if len(all) != 5 {
		t.Errorf("%d kinds of pod", len(all))
	}
	for name, pod := range all {
		if !slices.Equal(pod.ImagePullSecrets, []corev1.LocalObjectReference{{Name: "pull"}}) {
			t.Errorf("%s has the pull secrets %v", name, pod.ImagePullSecrets)
		}
		for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
			if c.Image != "mirror.example:5000/all/gabion-node:0.6.0" && !strings.HasPrefix(c.Image, "mirror.example:5000/all/sig-storage/csi-") {
				t.Errorf("%s runs %s", name, c.Image)
			}
		}
	}
}

func TestUninstallGuard(t *testing.T) {
	if mustUpgrade(t, source(t), "uninstallGuard: {enabled: false}")["Job/store-gabion-guard"] != nil {
		t.Error("the guard cannot be disabled")
	}
	objects := mustUpgrade(t, source(t), "controller: {nodeSelector: {pool: system}}")
	for _, kind := range []string{"Job", "ServiceAccount", "ClusterRole", "ClusterRoleBinding"} {
		if hook := objects[kind+"/store-gabion-guard"].GetAnnotations()["helm.sh/hook"]; hook != "pre-delete" {
			t.Errorf("the %s is the hook %q", kind, hook)
		}
	}
	pod := pods(t, objects)["Job/store-gabion-guard"]
	if pod.NodeSelector["pool"] != "system" {
		t.Errorf("the guard runs on %v", pod.NodeSelector)
	}
	c := pod.Containers[0]
	if out, err := exec.Command(c.Command[0], append(c.Command[1:], "true")...).CombinedOutput(); err != nil || len(out) > 0 {
		t.Errorf("after a check that passes: %v: %s", err, out)
	}
	cmd := exec.Command(c.Command[0], append(c.Command[1:], c.Args...)...)
	cmd.Env = []string{"PATH=" + filepath.Dir(gabion(t)) + ":" + os.Getenv("PATH")} // no API server
	out, err := cmd.CombinedOutput()
	for _, want := range []string{"not in a Kubernetes pod", "kubectl label secret -n ns -l owner=helm,name=store,status=uninstalling"} {
		if err == nil || !strings.Contains(string(out), want) {
			t.Errorf("after a check that fails: %v, and no %q in %s", err, want, out)
		}
	}
}
