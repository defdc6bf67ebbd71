package deploy_test

import (
	"encoding/json"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/kubernetes/scheme"

	"github.com/gabion-storage/gabion/deploy"
)

// Changing any one value changes an object, draws a warning, or is refused by a template.
func TestNoValueIsSilentlyIgnored(t *testing.T) {
	chart := source(t)
	chart.Schema = nil // it would refuse most of these values
	node := &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: "n1"}}
	output := func(values common.Values) string {
		all, err := util.ToRenderValues(chart, values, common.ReleaseOptions{Name: "gabion"}, nil)
		check(t, err)
		files, err := engine.RenderWithClientProvider(chart, all, installed{fake.NewSimpleDynamicClient(scheme.Scheme, node)})
		if err != nil && !strings.HasPrefix(err.Error(), "execution error at") { // not a call of fail
			t.Errorf("%v: %v", values, err)
		}
		delete(files, "gabion/templates/NOTES.txt")
		return fmt.Sprint(files)
	}
	unchanged := output(nil)
	var walk func(format string, defaults map[string]any)
	walk = func(format string, defaults map[string]any) {
		for key, value := range defaults {
			format := fmt.Sprintf(format, "{"+key+": %s}")
			if below, _ := value.(map[string]any); len(below) > 0 {
				walk(format, below)
				continue
			}
			text := fmt.Sprintf(format, another(key, value))
			values, err := common.ReadValues([]byte(text))
			check(t, err)
			// Users mirror all images, also one that they do not use yet.
			if output(values) == unchanged && !strings.Contains(text, "snapshotter") {
				t.Errorf("%s has no effect, and no warning", text)
			}
		}
	}
	walk("%s", chart.Values)
}

// another returns a value of the same type that differs from a default, as YAML.
func another(key string, value any) string {
	if special, ok := map[string]string{
		"env": "[{name: A}]", "nodeDevices": "{n1: [/dev/a]}", "scalePolicy": "none", "policies": "[{schedule: 1h}]",
	}[key]; ok {
		return special
	}
	switch v := value.(type) {
	case bool:
		return fmt.Sprint(!v)
	case float64, json.Number:
		return "77"
	case []any:
		return "[other]"
	case map[string]any:
		return "{other: other}"
	}
	return "other"
}

func TestWarnings(t *testing.T) {
	for values, want := range map[string]string{
		"":       "",
		external: "",
		"node: {enabled: false}\nnetworkPolicy: {enabled: false}":              "",
		"server: {nodeSelector: {gabion.dev/server: null, disk: ssd}}":         "",
		"server: {nodeSelector: {disk: ssd}}":                                  "needs the label gabion.dev/server as well as disk",
		"server: {hostNetwork: true}\nnetworkPolicy: {nodeCIDRs: [1.0.0.0/8]}": "nodeCIDRs has no effect with server.hostNetwork",
		"controller: {enabled: false}":                                         "server.evictionGuard has no effect without controller.enabled",
		"server: {rebootTime: 30m, evictionGuard: false}":                      "server.rebootTime has no effect",
		"global: {imageRegistry: {a: b}}":                                      "global.imageRegistry has no effect",
		"server: {scalePolicy: none, autoScale: false}":                        "Updates of the servers are not guarded",
		"server: {scalePolicy: none}":                                          "a rollback can stop several servers",
		external + "nfs: {port: 1}":                                            "nfs.port has no effect without nfs.enabled",
	} {
		manifests, notes, err := deploy.Render(values)
		check(t, err)
		if strings.Contains(notes, "WARNING") != (want != "") || !strings.Contains(notes, want) || !strings.Contains(manifests, want) {
			t.Errorf("%q: want the warning %q, got\n%s", values, want, notes)
		}
	}
}

func TestWarningsAboutTheCluster(t *testing.T) {
	values, err := common.ReadValues([]byte("server: {nodeDevices: {n1: [], nl: []}}\ntls: {plainNBD: true}"))
	check(t, err)
	values, err = util.ToRenderValues(source(t), values, common.ReleaseOptions{Name: "store", Namespace: "ns"}, nil)
	check(t, err)
	live := fake.NewSimpleDynamicClient(scheme.Scheme, fiveServers(t, ""), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: "n1"}})
	files, err := engine.RenderWithClientProvider(source(t), values, installed{live})
	check(t, err)
	notes := files["gabion/templates/NOTES.txt"]
	if strings.Count(notes, "WARNING") != 2 || !strings.Contains(notes, "nodeDevices.nl has no") || !strings.Contains(notes, "plainNBD has no") {
		t.Error(notes)
	}
}

var digest = "sha256:" + strings.Repeat("a", 64)

func TestImageReferences(t *testing.T) {
	for values, want := range map[string]string{
		"repository: 'r:5000/g'":                         "r:5000/g:0.6.0",
		"repository: 'r:5000/g:v1'":                      "r:5000/g:v1",
		"repository: 'g:v1', tag: v1":                    "g:v1",
		"repository: 'g:v1', tag: v2":                    "",
		"repository: g, tag: v1, digest: DIGEST":         "g:v1@DIGEST",
		"repository: g:v1@DIGEST, digest: DIGEST":        "g:v1@DIGEST",
		"repository: g@DIGEST":                           "g:0.6.0@DIGEST",
		"repository: g, tag: v1@DIGEST":                  "g:v1@DIGEST",
		"repository: g@sha256, tag: abc":                 "g@sha256:abc",
		"repository: g, tag: v@sha256:b, digest: DIGEST": "",
	} {
		manifests, _, err := deploy.Render("image: {" + strings.ReplaceAll(values, "DIGEST", digest) + "}")
		if (err != nil) != (want == "") || err == nil && !strings.Contains(manifests, "image: "+strings.ReplaceAll(want, "DIGEST", digest)+"\n") {
			t.Errorf("%s: %v, want %q", values, err, want)
		}
	}
}

// A packaged chart keeps its own image off other architectures, and assumes nothing of another.
func TestArchitecture(t *testing.T) {
	chart, err := loader.Load(run(t, "../.ci/chart", "registry.test/gabion-node", "v1.2.3", t.TempDir()))
	check(t, err)
	const arm = "{nodeSelector: {kubernetes.io/arch: arm64}}"
	for values, want := range map[string]string{
		"":                                     runtime.GOARCH,
		"image: {architecture: null}":          runtime.GOARCH,
		"image: {digest: " + digest + "}":      runtime.GOARCH,
		"global: {imageRegistry: mirror.test}": runtime.GOARCH,
		"image: {repository: own}":             "",
		"image: {tag: own}":                    "",
		"image: {architecture: any}":           "",
		"image: {architecture: arm64}":         "arm64",
		"server: " + arm + "\nnode: " + arm + "\ncontroller: " + arm: "arm64",
	} {
		for name, pod := range pods(t, mustUpgrade(t, chart, values)) {
			if got := pod.NodeSelector[corev1.LabelArchStable]; got != want {
				t.Errorf("%q: %s runs on %q, want %q", values, name, got, want)
			}
		}
	}
}
