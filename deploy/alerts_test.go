package deploy_test

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"
)

const ownCluster = "gabion/gabion" // the release that Render installs

func plainRules(t *testing.T) (f ruleFile) {
	t.Helper()
	check(t, yaml.UnmarshalStrict([]byte(readFile(t, "helm/gabion/files/alerts.yaml")), &f))
	return f
}

// ruleTest is one test of `promtool test rules`.
type ruleTest struct {
	Name     string      `json:"name"`
	Interval string      `json:"interval"`
	Input    []ruleInput `json:"input_series"`
	Queries  []ruleQuery `json:"promql_expr_test"`
}

type ruleInput struct {
	Series string `json:"series"`
	Values string `json:"values"`
}

type ruleQuery struct {
	Expr string       `json:"expr"`
	At   string       `json:"eval_time"`
	Want []ruleSample `json:"exp_samples"`
}

type ruleSample struct {
	Labels string `json:"labels"`
	Value  int    `json:"value"`
}

// input returns the series of a healthy cluster after the changes.
func input(cluster string, changes series) (list []ruleInput) {
	all := maps.Clone(healthy)
	maps.Copy(all, changes)
	for name, values := range all {
		if values != absent {
			metric, labels, _ := strings.Cut(name, "{")
			list = append(list, ruleInput{fmt.Sprintf("%s{gabion_cluster=%q,%s", metric, cluster, cmp.Or(labels, "}")), values})
		}
	}
	return list
}

// scenario expects exactly the given alerts from a query. Two other clusters, one healthy and one
// broken, must neither raise nor suppress any.
func scenario(name, query string, changes series, alerts ...string) ruleTest {
	q := ruleQuery{Expr: "sum without (alertstate, severity) (" + query + ")", At: "70m"}
	for _, labels := range alerts {
		q.Want = append(q.Want, ruleSample{fmt.Sprintf("{gabion_cluster=%q,%s}", ownCluster, labels), 1})
	}
	all := slices.Concat(input(ownCluster, changes), input("healthy", busy), input("broken", broken))
	return ruleTest{Name: name, Interval: "1m", Input: all, Queries: []ruleQuery{q}}
}

func scenarios(query string) []ruleTest {
	tests := []ruleTest{scenario("idle", query, nil), scenario("busy", query, busy)}
	for _, c := range alertCases {
		tests = append(tests,
			scenario(c.alert+" fires", query, c.fires, fmt.Sprintf("alertname=%q,%s", c.alert, c.labels)),
			scenario(c.alert+" is quiet", query, c.quiet))
	}
	return tests
}

func promtool(t *testing.T, rules ruleFile, tests ...ruleTest) {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil && os.Getenv("CI") != "true" {
		t.Skip("promtool is not installed: run make setup")
	}
	dir := t.TempDir()
	write := func(name string, content any) string {
		text, err := yaml.Marshal(content)
		check(t, err)
		check(t, os.WriteFile(filepath.Join(dir, name), text, 0o600))
		return filepath.Join(dir, name)
	}
	run(t, "promtool", "check", "rules", "--lint-fatal", write("rules.yaml", rules))
	run(t, "promtool", "test", "rules", write("tests.yaml", map[string]any{"rule_files": []string{"rules.yaml"}, "evaluation_interval": "5m", "tests": tests}))
}

const firing = `ALERTS{alertstate="firing"}`

// The chart's rules raise no alert about another cluster.
func TestAlertsOfTheChart(t *testing.T) {
	t.Parallel()
	gone := scenario("no target is discovered", firing, series{up("n1"): absent, up("n2"): absent}, `alertname="GabionMetricsMissing",job="gabion-server"`)
	promtool(t, renderMonitored(t, "monitoring: {rules: {enabled: true}}").alerts.Spec, append(scenarios(firing), gone)...)
}

func TestAlertsOfTheFile(t *testing.T) {
	t.Parallel()
	promtool(t, plainRules(t), scenarios(fmt.Sprintf(`ALERTS{alertstate="firing",gabion_cluster=%q}`, ownCluster))...)
}

func TestDiskFullHours(t *testing.T) {
	rules := renderMonitored(t, "monitoring: {rules: {enabled: true, diskFullHours: 72}}").alerts.Spec
	promtool(t, rules,
		scenario("full in 65 hours", firing, series{available: "4000-1x70"}, `alertname="GabionDiskFillingUp",`+disk),
		scenario("full in 80 hours", firing, series{available: "4900-1x70"}))
}

// The time of a lost backup is 0, which must not count as a backup of 1970.
func TestDashboardWithALostBackup(t *testing.T) {
	t.Parallel()
	test := ruleTest{Name: "lost", Interval: "1m", Input: input(ownCluster, series{
		of("a", "last_backup_timestamp_seconds"): "0x70", of("a", "restorable"): "0x70", of("b", "last_backup_timestamp_seconds"): "600x70", of("b", "restorable"): always,
	})}
	for legend, want := range map[string]int{"backup": 3600, "not restorable": 1} {
		found := regexp.MustCompile(`"expr": "(.*)", "legendFormat": "` + legend + `"`).FindStringSubmatch(readFile(t, "helm/gabion/files/dashboard.json"))
		query := strings.NewReplacer(`\"`, `"`, "$cluster", ownCluster).Replace(found[1])
		test.Queries = append(test.Queries, ruleQuery{Expr: query, At: "70m", Want: []ruleSample{{"{}", want}}})
	}
	promtool(t, plainRules(t), test)
}

func TestEveryAlertIsTestedAndDocumented(t *testing.T) {
	const page = "https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#"
	sections := map[string]string{} // by anchor
	for section := range strings.SplitSeq(readFile(t, "../docs/troubleshooting.md"), "\n### ") {
		title, text, _ := strings.Cut(section, "\n")
		sections[strings.ReplaceAll(strings.ToLower(title), " ", "-")] = text
	}
	table, mention := readFile(t, "../docs/operate/alerts.md"), regexp.MustCompile(`\$labels\.(\w+)`)
	for _, r := range plainRules(t).rules() {
		anchor := strings.TrimPrefix(r.Annotations["runbook_url"], page)
		if !strings.HasPrefix(sections[anchor], "\n`"+r.Alert+"`") {
			t.Errorf("%s links to %s, which is not a section about it", r.Alert, anchor)
		}
		row := fmt.Sprintf("| [`%s`](../troubleshooting.md#%s) | %s | %s |", r.Alert, anchor, r.Labels["severity"], cmp.Or(r.For, "0m"))
		if !strings.Contains(table, row) {
			t.Errorf("docs/operate/alerts.md lacks the row %s", row)
		}
		i := slices.IndexFunc(alertCases, func(c alertCase) bool { return c.alert == r.Alert })
		if i < 0 {
			t.Fatalf("%s has no test", r.Alert)
		}
		for _, label := range mention.FindAllStringSubmatch(r.Annotations["description"], -1) {
			if !strings.Contains(alertCases[i].labels, label[1]+"=") {
				t.Errorf("the description of %s needs the label %s", r.Alert, label[1])
			}
		}
	}
}
