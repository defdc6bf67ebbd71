package deploy_test

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/yaml"

	"github.com/gabion-storage/gabion/deploy"
)

const scraper = "networkPolicy: {metricsFrom: [{namespaceSelector: {matchLabels: {team: monitoring}}}]}\n"

// custom is an object of the Prometheus Operator. The specs below have the fields of its API,
// monitoring.coreos.com/v1, that the chart uses.
type custom[Spec podMonitorSpec | ruleFile] struct {
	metav1.TypeMeta
	Metadata metav1.ObjectMeta `json:"metadata"`
	Spec     Spec              `json:"spec"`
}

type podMonitorSpec struct {
	Selector  metav1.LabelSelector `json:"selector"`
	Endpoints []struct {
		Port        string       `json:"port"`
		Interval    string       `json:"interval"`
		Scheme      string       `json:"scheme"`
		TLS         scrapeTLS    `json:"tlsConfig"`
		Relabelings []relabeling `json:"relabelings"`
	} `json:"podMetricsEndpoints"`
}

type scrapeTLS struct {
	ServerName string                   `json:"serverName"`
	CA         secretSource             `json:"ca"`
	Cert       secretSource             `json:"cert"`
	Key        corev1.SecretKeySelector `json:"keySecret"`
}

type secretSource struct {
	Secret corev1.SecretKeySelector `json:"secret"`
}

type relabeling struct {
	Action       string   `json:"action"`
	TargetLabel  string   `json:"targetLabel"`
	Replacement  string   `json:"replacement"`
	SourceLabels []string `json:"sourceLabels"`
}

// ruleFile is both a rule file of Prometheus and the spec of a PrometheusRule.
type ruleFile struct {
	Groups []struct {
		Name  string `json:"name"`
		Rules []rule `json:"rules"`
	} `json:"groups"`
}

type rule struct {
	Alert       string            `json:"alert"`
	Expr        string            `json:"expr"`
	For         string            `json:"for,omitempty"`
	Labels      map[string]string `json:"labels"`
	Annotations map[string]string `json:"annotations"`
}

func (f ruleFile) rules() (all []rule) {
	for _, g := range f.Groups {
		all = append(all, g.Rules...)
	}
	return all
}

type monitored struct {
	objects  map[string]object // of Kubernetes itself
	monitors []custom[podMonitorSpec]
	alerts   custom[ruleFile]
}

func renderMonitored(t *testing.T, values string) (m monitored) {
	t.Helper()
	manifests, _, err := deploy.Render(values)
	check(t, err)
	var others []string
	for document := range strings.SplitSeq(manifests, "\n---\n") {
		switch {
		case strings.HasPrefix(document, "apiVersion: monitoring.coreos.com/v1\nkind: PodMonitor\n"):
			var monitor custom[podMonitorSpec]
			check(t, yaml.UnmarshalStrict([]byte(document), &monitor))
			m.monitors = append(m.monitors, monitor)
		case strings.HasPrefix(document, "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\n"):
			check(t, yaml.UnmarshalStrict([]byte(document), &m.alerts))
		default:
			others = append(others, document)
		}
	}
	m.objects = decode(t, strings.Join(others, "\n---\n"))
	return m
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

// The chart installs without the operator's CRDs, and opens no port on the nodes.
func TestNoMonitoringByDefault(t *testing.T) {
	for _, values := range []string{"", "monitoring: null", "monitoring: {podMonitor: {nodes: true}}"} {
		manifests, _, err := deploy.Render(values)
		check(t, err)
		manifests = strings.ReplaceAll(manifests, "monitoring.podMonitor", "") // a warning names the value
		if strings.Contains(manifests, "monitoring") || !strings.Contains(manifests, "--http=127.0.0.1:7481") {
			t.Errorf("%q turns on monitoring", values)
		}
	}
}

func TestPodMonitors(t *testing.T) {
	for values, want := range map[string][]string{
		scraper + "monitoring: {podMonitor: {enabled: true}}":                 {"controller", "server"},
		scraper + "monitoring: {podMonitor: {enabled: true, nodes: true}}":    {"controller", "node", "server"},
		scraper + external + "monitoring: {podMonitor: {enabled: true}}":      {"controller"},
		scraper + "monitoring: {podMonitor: {enabled: true, interval: null}}": {"controller", "server"},
	} {
		t.Run(values, func(t *testing.T) {
			m := renderMonitored(t, values)
			var got []string
			for _, monitor := range m.monitors {
				component := monitor.Spec.Selector.MatchLabels["app.kubernetes.io/component"]
				got = append(got, component)
				endpoint := monitor.Spec.Endpoints[0]
				labels := []relabeling{
					{Action: "replace", TargetLabel: "job", Replacement: "gabion-" + component},
					{Action: "replace", TargetLabel: "gabion_cluster", Replacement: ownCluster},
					{Action: "replace", TargetLabel: "instance", SourceLabels: []string{"__meta_kubernetes_pod_node_name"}},
				}
				if !reflect.DeepEqual(endpoint.Relabelings, labels) || endpoint.Interval != "30s" {
					t.Errorf("%s: the endpoint is %+v", component, endpoint)
				}
				m.checkReachable(t, monitor.Spec.Selector.MatchLabels, endpoint.Port)
			}
			if !slices.Equal(got, want) {
				t.Errorf("it scrapes %v, not %v", got, want)
			}
		})
	}
}

// Only the servers accept TLS, and only their metrics have names.
func TestPodMonitorsWithCredentials(t *testing.T) {
	file := corev1.SecretKeySelector{LocalObjectReference: corev1.LocalObjectReference{Name: "1"}, Key: "credentials.pem"}
	for secret, secured := range map[string]string{"": "", "1": "gabion-server"} {
		m := renderMonitored(t, scraper+`monitoring: {podMonitor: {enabled: true, nodes: true, credentialsSecret: "`+secret+`"}}`)
		if len(m.monitors) != 3 {
			t.Fatalf("there are %d PodMonitors", len(m.monitors))
		}
		for _, monitor := range m.monitors {
			scheme, want := "", scrapeTLS{}
			if monitor.Metadata.Name == secured {
				scheme, want = "https", scrapeTLS{"cluster.gabion.internal", secretSource{file}, secretSource{file}, file}
			}
			if got := monitor.Spec.Endpoints[0]; got.Scheme != scheme || got.TLS != want {
				t.Errorf("Secret %q, %s: the endpoint is %+v", secret, monitor.Metadata.Name, got)
			}
		}
	}
}

// checkReachable checks that a selector finds pods, and that Prometheus can connect to their port.
func (m monitored) checkReachable(t *testing.T, selector map[string]string, port string) {
	t.Helper()
	for name, pod := range pods(t, m.objects) {
		if !hasLabels(m.objects[name].GetLabels(), selector) {
			continue
		}
		c := pod.Containers[0]
		if !slices.ContainsFunc(c.Ports, func(p corev1.ContainerPort) bool { return p.Name == port }) {
			t.Errorf("%s has no port %s", name, port)
		}
		if !slices.Contains(c.Args, "--listen=0.0.0.0") && (!slices.Contains(c.Args, "--http=0.0.0.0:7481") || !slices.Contains(c.Args, "--insecure")) {
			t.Errorf("%s serves its metrics only on loopback: %v", name, c.Args)
		}
		admits := func(r networkingv1.NetworkPolicyIngressRule) bool {
			return r.Ports[0].Port.StrVal == port && r.From[0].NamespaceSelector.MatchLabels["team"] == "monitoring"
		}
		policy, restricted := m.objects["NetworkPolicy/"+m.objects[name].GetName()].(*networkingv1.NetworkPolicy)
		if restricted && !slices.ContainsFunc(policy.Spec.Ingress, admits) {
			t.Errorf("the NetworkPolicy of %s does not admit Prometheus", name)
		}
		return
	}
	t.Errorf("no pod has the labels %v", selector)
}

func hasLabels(labels, want map[string]string) bool {
	for key, value := range want {
		if labels[key] != value {
			return false
		}
	}
	return true
}

func TestMonitoringValues(t *testing.T) {
	m := renderMonitored(t, scraper+`
monitoring:
  cluster: east
  podMonitor: {enabled: true, labels: {release: a}}
  rules: {enabled: true, labels: {release: b}, runbookURL: "https://wiki.example/gabion", disabled: [GabionDiskErrors]}
  dashboard: {enabled: true, labels: {app.kubernetes.io/instance: c}}`)
	dashboard := m.objects["ConfigMap/gabion-dashboard"].(*corev1.ConfigMap)
	for _, x := range []struct{ got, want map[string]string }{
		{m.monitors[0].Metadata.Labels, map[string]string{"release": "a", "app.kubernetes.io/instance": "gabion"}},
		{m.alerts.Metadata.Labels, map[string]string{"release": "b"}},
		{dashboard.Labels, map[string]string{"grafana_dashboard": "1", "app.kubernetes.io/instance": "c"}},
	} {
		if !hasLabels(x.got, x.want) {
			t.Errorf("the labels %v lack %v", x.got, x.want)
		}
	}
	if strings.TrimSpace(dashboard.Data["gabion.json"]) != strings.TrimSpace(readFile(t, "helm/gabion/files/dashboard.json")) {
		t.Error("the ConfigMap's dashboard differs from the file")
	}
	if got := m.monitors[0].Spec.Endpoints[0].Relabelings[1].Replacement; got != "east" {
		t.Errorf("the targets are in cluster %q", got)
	}
	rules := m.alerts.Spec.rules()
	if want := len(plainRules(t).rules()) - 1; len(rules) != want {
		t.Errorf("%d rules, want %d", len(rules), want)
	}
	for _, r := range rules {
		if r.Alert == "GabionDiskErrors" || !strings.Contains(r.Expr, `"east"`) || !strings.HasPrefix(r.Annotations["runbook_url"], "https://wiki.example/gabion#") {
			t.Errorf("the values do not apply to %+v", r)
		}
	}
}

func TestMonitoringExampleOfTheManual(t *testing.T) {
	_, example, _ := strings.Cut(readFile(t, "../docs/operate/alerts.md"), "```yaml\n")
	example, _, _ = strings.Cut(example, "```")
	if m := renderMonitored(t, example); len(m.monitors) != 2 || len(m.alerts.Spec.Groups) == 0 || m.objects["ConfigMap/gabion-dashboard"] == nil {
		t.Errorf("these values do not turn on everything:\n%s", example)
	}
}

func TestBadMonitoringValues(t *testing.T) {
	for values, want := range map[string]string{
		"podMonitor: {enabled: true}":                    "networkPolicy.metricsFrom",
		"podMonitor: {interval: 5m}":                     "/monitoring/podMonitor/interval",
		"podMonitor: {labels: {a: 1}}":                   "/monitoring/podMonitor/labels/a",
		`cluster: 'a"b'`:                                 "/monitoring/cluster",
		"rules: {diskFullHours: 0}":                      "/monitoring/rules/diskFullHours",
		"rules: {runbookURL: 'https://a/{{ b }}'}":       "/monitoring/rules/runbookURL",
		"rules: {enabled: true, disabled: [ServerDown]}": "there is no alert ServerDown",
	} {
		if _, _, err := deploy.Render("monitoring: {" + values + "}"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, not %q", values, err, want)
		}
	}
}
