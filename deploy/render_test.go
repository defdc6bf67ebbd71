package deploy_test

import (
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	groupv1beta2 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumegroupsnapshot/v1beta2"
	snapshotv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	"helm.sh/helm/v4/pkg/chart/v2/lint"
	"helm.sh/helm/v4/pkg/chart/v2/lint/support"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/yaml"

	"github.com/gabion-storage/gabion/deploy"
)

// everything switches on what is off by default.
const everything = `
imagePullSecrets: [{name: pull}]
tls: {plainNBD: true, certificateLifetime: 720h, serverSecret: own}
backups: {secret: targets}
nfs: {enabled: true}
networkPolicy: {nodeCIDRs: [10.0.0.0/8], metricsFrom: [{namespaceSelector: {}}]}
servers: ["10.0.0.1:7400", "10.0.0.2:7400"]
commonLabels: {team: storage}
resourceQuota: {enabled: true}
ui: {enabled: true, passwordSecret: login, tlsSecret: page, ingress: {host: page.test, className: c, tlsSecret: s, annotations: {a: b}}}
server: {scalePolicy: keep, rebuildAfter: 1h, rebootTime: 1d, hostNetwork: true, storageNetwork: 10.1.0.0/24, overcommitLimit: 3, devices: [/dev/a], diskType: fast, nodeSelector: {gabion.dev/server: null}, tolerations: [{operator: Exists}], extraArgs: [--log-level=debug]}
controller: {nodeSelector: {a: b}, tolerations: [{operator: Exists}], extraArgs: [--log-level=debug], fenceDeadNodes: {enabled: true}}
node: {nodeSelector: {a: b}, extraArgs: [--log-level=debug]}
storageClasses:
  gabion: {default: true, reclaimPolicy: Retain, volumeBindingMode: Immediate, mountOptions: [noatime]}
  here: {allowedTopologies: [{matchLabelExpressions: [{key: topology.gabion.dev/rack, values: [r1]}]}]}
snapshots: {enabled: true, groups: true, className: taken, deletionPolicy: Retain}
openshift: {enabled: true}
`

// external installs only the plugins.
const external = "server: {enabled: false}\nservers: ['a:1']\n"

// object is one of Kubernetes, with the labels and the namespace that it has.
type object interface {
	runtime.Object
	metav1.Object
}

// render returns the objects by kind and name. A field that Kubernetes does not know is an error.
func render(t *testing.T, values string) map[string]object {
	t.Helper()
	manifests, _, err := deploy.Render(values)
	if err != nil {
		t.Fatal(err)
	}
	return decode(t, manifests)
}

// decode reads manifests as strictly as Kubernetes can.
func decode(t *testing.T, manifests string) map[string]object {
	t.Helper()
	// These kinds have the same fields in both versions.
	scheme.Scheme.AddKnownTypes(schema.GroupVersion{Group: groupv1beta2.GroupName, Version: "v1"},
		&groupv1beta2.VolumeGroupSnapshotClass{}, &groupv1beta2.VolumeGroupSnapshot{})
	if err := snapshotv1.AddToScheme(scheme.Scheme); err != nil {
		t.Fatal(err)
	}
	decoder := serializer.NewCodecFactory(scheme.Scheme, serializer.EnableStrict).UniversalDeserializer()
	all := map[string]object{}
	for document := range strings.SplitSeq(manifests, "\n---\n") {
		o, kind, err := decoder.Decode([]byte(document), nil, nil)
		if err != nil {
			t.Fatalf("%v in\n%s", err, document)
		}
		name := kind.Kind + "/" + o.(object).GetName()
		if all[name] != nil {
			t.Errorf("%s is there twice", name)
		}
		all[name] = o.(object)
	}
	return all
}

// pods are the templates of all pods, by the name of what makes them.
func pods(t *testing.T, objects map[string]object) map[string]corev1.PodSpec {
	t.Helper()
	all := map[string]corev1.PodSpec{}
	for name, o := range objects {
		fields, err := runtime.DefaultUnstructuredConverter.ToUnstructured(o)
		if err != nil {
			t.Fatal(err)
		}
		spec, _ := fields["spec"].(map[string]any)
		template, ok := spec["template"].(map[string]any)
		if !ok {
			continue
		}
		var pod corev1.PodTemplateSpec
		if err := runtime.DefaultUnstructuredConverter.FromUnstructured(template, &pod); err != nil {
			t.Fatal(err)
		}
		all[name] = pod.Spec
	}
	return all
}

func TestObjects(t *testing.T) {
	for name, values := range map[string]string{"default": "", "everything": everything} {
		t.Run(name, func(t *testing.T) {
			for name, o := range render(t, values) {
				for _, label := range []string{"name", "instance", "component", "version", "managed-by"} {
					if o.GetLabels()["app.kubernetes.io/"+label] == "" {
						t.Errorf("%s has no label %s", name, label)
					}
				}
			}
		})
	}
}

// What selects pods must find them, and never changes: Kubernetes refuses that.
func TestSelectors(t *testing.T) {
	objects := render(t, "")
	for name := range pods(t, objects) {
		fields, err := runtime.DefaultUnstructuredConverter.ToUnstructured(objects[name])
		if err != nil {
			t.Fatal(err)
		}
		spec := fields["spec"].(map[string]any)
		component := objects[name].GetLabels()["app.kubernetes.io/component"]
		want := fmt.Sprint(map[string]any{"app.kubernetes.io/name": "gabion", "app.kubernetes.io/instance": "gabion", "app.kubernetes.io/component": component})
		selector := spec["selector"].(map[string]any)["matchLabels"]
		labels := spec["template"].(map[string]any)["metadata"].(map[string]any)["labels"]
		if fmt.Sprint(selector) != want || fmt.Sprint(labels) != want {
			t.Errorf("%s selects %v and makes %v, not %s", name, selector, labels, want)
		}
	}
}

// Every pod has an account and mounts the volumes that it has.
func TestPods(t *testing.T) {
	for _, values := range []string{"", everything} {
		objects := render(t, values)
		for name, pod := range pods(t, objects) {
			if objects["ServiceAccount/"+pod.ServiceAccountName] == nil {
				t.Errorf("%s runs as %q, who is not there", name, pod.ServiceAccountName)
			}
			var mounted []string
			for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
				for _, m := range c.VolumeMounts {
					mounted = append(mounted, m.Name)
				}
			}
			for _, v := range pod.Volumes {
				if !slices.Contains(mounted, v.Name) {
					t.Errorf("%s does not mount %s", name, v.Name)
				}
			}
		}
	}
}

// Another server restarts none of the pods that are there.
func TestAnotherServer(t *testing.T) {
	three, four := pods(t, render(t, "server: {replicas: 3}")), pods(t, render(t, "server: {replicas: 4}"))
	for name := range three {
		if !reflect.DeepEqual(three[name], four[name]) {
			t.Errorf("%s makes other pods", name)
		}
	}
}

func TestSwitches(t *testing.T) {
	for _, x := range []struct{ values, with, without string }{
		{"server: {enabled: false}\nservers: ['10.0.0.1:7400']", "servers: \"10.0.0.1:7400\"", "name: gabion-server"},
		{"controller: {enabled: false}", "kind: DaemonSet", "kind: Deployment"},
		{"node: {enabled: false}", "kind: Deployment", "kind: DaemonSet"},
		{"node: {loadModules: false}", "kind: DaemonSet", "modprobe"},
		{"networkPolicy: {enabled: false}", "", "kind: NetworkPolicy"},
		{"networkPolicy: {nodeCIDRs: [10.1.0.0/16]}", `cidr: "10.1.0.0/16"`, "0.0.0.0/0"},
		{"networkPolicy: {nodeCIDRs: []}", "kind: NetworkPolicy", "ipBlock"},
		{"rackLabel: ''", "", "--rack-label"},
		{"rackLabel: example.org/row", "--rack-label=example.org/row", "topology.kubernetes.io/zone"},
		{"listen: '::'", "--http=[::]:7481", "0.0.0.0:"},
		{"image: {repository: example.org/gabion, tag: v9}", "image: example.org/gabion:v9", "localhost/"},
		{"server: {directory: /srv/gabion}", `path: "/srv/gabion"`, "/var/lib/gabion"},
		{"server: {directory: '/srv/a,{b}'}", `mountPath: "/srv/a,{b}"`, ""},
		{"server: {nodeSelector: {kubernetes.io/os: linux}}", "gabion.dev/server: \"true\"", ""},
		{"server: {requireMounts: false}", "kind: StatefulSet", "--require-mounts"},
		{"node: {tolerations: []}", "node.kubernetes.io/out-of-service", ""},
		{"server: {replicas: 4}", "gabion-server-3.gabion-server:7400", ""},
		{"controller: {fenceDeadNodes: {enabled: true}}", "--fence-dead-nodes", ""},
		{"storageClasses: {gabion-rack: null}", `name: "gabion-single"`, `name: "gabion-rack"`},
		{"storageClasses: {x: {parameters: {onFull: ' Error', csi.storage.k8s.io/node-stage-secret-name: a}}}", "onFull: ' Error'", ""},
		{"", "minAvailable: 100000", "\n  maxUnavailable:"},
		{"server: {evictionGuard: false}", "\n  maxUnavailable: 1", "minAvailable"},
		{"storageClasses: {'5': {}}", `name: "5"`, ""},
		{"storageClasses: {gabion: {default: null, mountOptions: null}}", `name: "gabion"`, ""},
		{"storageClasses: {gabion: {default: true}}", `is-default-class: "true"`, ""},
		{"tls: {plainNBD: true}", "- --plain-nbd\n", "--tls-dir"},
		{"tls: {certificateLifetime: 720h}", "- --certificate-lifetime=720h\n", "--plain-nbd"},
		{"tls: {serverSecret: own}", `secretName: "own"`, "--certificate-lifetime"},
		{"encryption: {defaultSecret: keys}", `secretName: "keys"`, ""},
		{"encryption: {defaultSecret: ''}", "/run/cryptsetup", "--encryption-secret-dir"},
		{"", "- --rack-optional\n", "initContainers:\n        - name: disks"},
		{"global: {imagePullSecrets: pull}", "imagePullSecrets:\n        - name: pull\n", ""},
		{"global: {imagePullSecrets: {a: b}, imageRegistry: {a: b}}", "image: localhost/gabion-node", "imagePullSecrets:"},
		{"requireRackLabel: true", "--rack-label", "--rack-optional"},
		{"", "- --scale-servers=gabion/gabion-server\n", "--overcommit-limit"},
		{"server: {replicas: 5}", `gabion.dev/min-servers: "5"`, ""},
		{"server: {autoScale: false}", "replicas: 3", "statefulsets/scale"},
		{"controller: {enabled: false}", "replicas: 3", "name: SCALED"},
		{"server: {nodeSelector: {removed.test/label: null}}", "", "removed.test"},
		{"server: {rebootTime: 30m}", "- --reboot-time=30m\n", "preStop"},
		{"server: {rebuildAfter: 0}", "- --rebuild-after=0\n", ""},
		{"server: {rebuildAfter: 1h30m}", "- --rebuild-after=1h30m\n", ""},
		{"server: {devices: ['/dev/a,/dev/b,1']}", `"--device=/dev/b,1"`, "/dev/a,"},
		{"server: {nodeDevices: {n1: ['/dev/a,/dev/b']}}", `"--device=n1=/dev/b"`, "/dev/a,"},
		{"commonLabels: {tier: all}\nstorageClasses: {gabion: {labels: {tier: gold}}}", "tier: gold", ""},
		{"snapshots: {enabled: true, labels: {tier: gold}}", "tier: gold", ""},
		{"ui: {enabled: true, passwordSecret: a, plainHTTP: true, ingress: {host: a.test}}", "port: {name: http}", "ingressClassName"},
		{"server: {overcommitLimit: 1000}", "- --overcommit-limit=1000\n", ""},
		{"server: {hostNetwork: true, storageNetwork: 'fd00::/64'}", "- --advertise=fd00::/64\n", "--advertise=$(POD_IP)"},
		{"node: {priorityClassName: high}", "priorityClassName: high", "system-node-critical"},
		{"resourceQuota: {enabled: true}", "values: [system-cluster-critical, system-node-critical]", ""},
		{"fullnameOverride: disks", "--kube-trust=$(NAMESPACE)/disks\n", "name: gabion-server"},
		{"storageClasses: {gabion: {labels: {tier: gold}}}", "tier: gold", ""},
		{"storageClasses: {gabion: {annotations: {tier: gold}}}", "annotations:\n    tier: gold", "is-default-class"},
		{"ui: {enabled: true, passwordSecret: a, plainHTTP: true}", "- --plain-http\n", "--tls-dir"},
		{"ui: {enabled: true, passwordSecret: a, tlsSecret: b}", "port: 443", "--plain-http"},
		{"snapshots: {enabled: true}", "resources: [volumesnapshots], verbs: [get, list, watch, update]", ""},
		{"", "name: resizer", "snapshot.storage"},
		{"snapshots: {enabled: true}", "name: snapshotter", "groupsnapshot"},
		{"snapshots: {enabled: true, groups: true}", "--feature-gates=CSIVolumeGroupSnapshot=true", ""},
		{"snapshots: {enabled: true, className: taken}", `name: "taken"`, ""},
		{"snapshots: {enabled: true}", "deletionPolicy: Delete", ""},
	} {
		t.Run(x.values, func(t *testing.T) {
			render(t, x.values)
			manifests, _, _ := deploy.Render(x.values)
			if !strings.Contains(manifests, x.with) {
				t.Errorf("it lacks %q", x.with)
			}
			if x.without != "" && strings.Contains(manifests, x.without) {
				t.Errorf("it has %q", x.without)
			}
		})
	}
}

func TestRefusals(t *testing.T) {
	for values, want := range map[string]string{
		"replicas: 5":                                                   "'replicas' not allowed",
		"server: {replica: 5}":                                          "'replica' not allowed",
		"server: {rebootTime: 0s}":                                      "/server/rebootTime",
		"server: {replicas: 0}":                                         "/server/replicas",
		"server: {replicas: 2}":                                         "replicas of a volume need as many servers",
		"server: {enabled: false}":                                      "list the existing servers",
		"server: {directory: var}":                                      "/server/directory",
		"server: {extraArgs: [join]}":                                   "/server/extraArgs/0",
		"server: {securityContext: {runAsUser: '1000'}}":                "/server/securityContext/runAsUser",
		"servers: ['7400']":                                             "/servers/0",
		"insecure: true\ntls: {plainNBD: true}":                         "no effect with insecure",
		"servers: ['a:1']\ntls: {serverSecret: own}":                    "set tls.externalServers",
		external + "tls: {plainNBD: true}":                              "configure the external servers",
		"tls: {certificateLifetime: 3M}":                                "/tls/certificateLifetime",
		"node: {outageLimit: 1 day}":                                    "/node/outageLimit",
		"networkPolicy: {nodeCIDRs: [all]}":                             "/networkPolicy/nodeCIDRs/0",
		"storageClasses: {x: {replicas: 2}}":                            "'replicas' not allowed",
		"storageClasses: {x: {parameters: {replicas: [2]}}}":            "/storageClasses/x/parameters/replicas",
		"storageClasses: {x: {parameters: {numberOfReplicas: 2}}}":      "x.parameters.numberOfReplicas is unknown: the valid parameters are access,",
		"storageClasses: {x: {parameters: {replicas: 7}}}":              `x.parameters.replicas is "7", but it must be 1, 2 or 3`,
		"storageClasses: {x: {parameters: {ON_FULL: retry}}}":           `x.parameters.ON_FULL is "retry", but it must be wait or error`,
		"server: {devices: [sdb]}":                                      "/server/devices/0",
		"server: {nodeDevices: {n1: /dev/sdb}}":                         "/server/nodeDevices/n1",
		"server: {enabled: false, devices: [/dev/a]}\nservers: [a:1]":   "start the external servers with --disk",
		"server: {overcommitLimit: 1.5}":                                "/server/overcommitLimit",
		"server: {storageNetwork: 10.1.0.0/24}":                         "also set server.hostNetwork",
		"rackLabel: ''\nrequireRackLabel: true":                         "rackLabel is empty",
		"node: {env: [{name: NODE_NAME, value: a}]}":                    "node.env: the chart uses the variable NODE_NAME",
		"commonLabels: {app.kubernetes.io/name: a}":                     "commonLabels: the chart sets the label",
		"server: {podLabels: {app.kubernetes.io/component: a}}":         "server.podLabels: the chart sets the label",
		"ui: {enabled: true, plainHTTP: true}":                          "never served without a login",
		"ui: {enabled: true, passwordSecret: a}":                        "set either ui.tlsSecret",
		"snapshots: {groups: true}":                                     "needs snapshots.enabled",
		"snapshots: {deletionPolicy: Keep}":                             "/snapshots/deletionPolicy",
		"storageClasses: {gabion: {default: true}, x: {default: true}}": "only one can be the default, not gabion and x",
	} {
		if _, _, err := deploy.Render(values); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, not %q", values, err, want)
		}
	}
}

// Every value that the schema allows stands in values.yaml, with its default.
func TestValuesAreSaid(t *testing.T) {
	read := func(name string) (all map[string]any) {
		text, err := os.ReadFile("helm/gabion/" + name)
		if err == nil {
			err = yaml.Unmarshal(text, &all)
		}
		if err != nil {
			t.Fatal(err)
		}
		return all
	}
	var compare func(path string, schema, values map[string]any)
	compare = func(path string, schema, values map[string]any) {
		properties, _ := schema["properties"].(map[string]any)
		for name, property := range properties {
			value, said := values[name]
			if !said && name != "global" {
				t.Errorf("%s%s is not there", path, name)
			}
			if below, ok := value.(map[string]any); ok {
				compare(path+name+".", property.(map[string]any), below)
			}
		}
	}
	compare("", read("values.schema.json"), read("values.yaml"))
}

// The notes say what is not safe yet, and where it is so.
func TestNotes(t *testing.T) {
	for values, want := range map[string]string{
		"":               "gabion tls enable",
		"insecure: true": "NO ENCRYPTION",
		external:         "NO ENCRYPTION",
		external + "tls: {externalServers: true}": "--kube-trust=gabion/gabion",
		"image: {tag: v9}":                        "No registry has the image localhost/gabion-node:v9",
		"tls: {plainNBD: true}":                   "travel unencrypted",
		"server: {directory: /srv/g}":             "/srv/g/disks/NAME",
		"networkPolicy: {enabled: false}":         "No NetworkPolicy restricts access",
		"networkPolicy: {nodeCIDRs: []}":          "admits every source",
		"server: {hostNetwork: true}":             "only the nodes' firewall",
	} {
		_, notes, err := deploy.Render(values)
		if err != nil || !strings.Contains(notes, want) {
			t.Errorf("%s: %v: the notes lack %q:\n%s", values, err, want, notes)
		}
	}
}

// What the documentation shows is what Kubernetes takes.
func TestDocumentation(t *testing.T) {
	text := readFile(t, "../docs/install/kubernetes.md") + readFile(t, "../docs/use/claims.md")
	blocks := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(text, -1)
	if len(blocks) < 4 {
		t.Fatalf("%d examples", len(blocks))
	}
	for _, b := range blocks {
		decode(t, b[1])
	}
}

func TestLint(t *testing.T) {
	for _, m := range lint.RunAll("helm/gabion", nil, "gabion").Messages {
		if m.Severity > support.InfoSev {
			t.Error(m)
		}
	}
}

func TestDiskValuesBecomeFlags(t *testing.T) {
	manifests, _, err := deploy.Render("server: {diskType: fast}")
	for _, flag := range []string{"- --disk-type=fast\n", "- --require-mounts\n"} {
		if !strings.Contains(manifests, flag) {
			t.Errorf("no %q: %v", flag, err)
		}
	}
}
