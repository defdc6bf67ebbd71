package cluster_test

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// scraped is a cluster with schedules, a client and a CSI controller, and their Prometheus.
type scraped struct {
	*scheduled
	prometheus promServer
	targets    []string // the servers, then the controller
	device     *client.Client
	plugin     csi.IdentityClient
	victim     *cluster.Server
}

func TestPrometheus(t *testing.T) {
	testkit.Need(t, "prometheus", "promtool")
	t.Parallel() // it mostly waits
	c := startScraped(t)
	inOrder(t, []step{
		{"a healthy cluster raises no alert", c.raisesNothing},
		{"a killed server raises one alert", c.killServer},
		{"a revert raises no alert", c.revert},
		{"damage raises alerts", c.damage},
		{"every query of the dashboard returns data", c.queryDashboard},
		{"promtool accepts the metrics", c.lintMetrics},
		{"the rules and the manual name real metrics", c.findNamedMetrics},
	})
}

func startScraped(t *testing.T) *scraped {
	spec := rig.Spec{TLS: true, Disks: rig.XFS(512 * mib), Flags: []string{"--corruption-limit", "1"}}
	c := &scraped{scheduled: startScheduled(t, "16MiB", spec)}
	c.at, c.victim = c.Servers[0], c.Servers[2]
	c.leader(t)
	c.service = api(t, c.at)
	cli(t, c.at, "backup", "policy", "set", "--schedule", "none") // or each volume without a backup raises an alert
	for _, s := range c.Servers {
		c.targets = append(c.targets, fmt.Sprint("127.0.0.1:", s.Ports.HTTP))
	}
	controller, plugin := startCSIController(t, c.at)
	c.prometheus = startPrometheus(t, c.targets, fmt.Sprintf(`
  - job_name: gabion-controller
    static_configs: [{targets: [%q], labels: {gabion_cluster: %s}}]
`, controller, manualCluster))
	c.targets, c.plugin, c.device = append(c.targets, controller), plugin, c.Follow(t, c.uris)
	c.work(t)

	_, err := c.service.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "claimed", Size: mib, Claim: &metapb.Claim{Namespace: "shop", Name: "db"}})
	testkit.Check(t, err)
	cli(t, c.at, "volume", "scrub", "v")
	cli(t, c.at, "volume", "set", "v", "--iops", "10000", "--throughput", "1GiB/s", "--snapshot-schedule", "1s", "--backup-schedule", "1s")
	testkit.Eventually(t, 3*timeout, "a snapshot and a backup succeed", func() bool {
		s := c.volume(t, "v").GetSchedules()
		return s.GetSnapshot().GetLast() != nil && s.GetBackup().GetLast() != nil
	})
	cli(t, c.at, "volume", "set", "v", "--snapshot-schedule", "7d", "--backup-schedule", "7d")
	return c
}

// work makes one request of each kind.
func (c *scraped) work(t *testing.T) {
	t.Helper()
	_, err := c.device.WriteAt(page('a'), 0)
	testkit.Check(t, err)
	testkit.Check(t, c.device.Flush())
	_, err = c.device.ReadAt(page(0), 0)
	testkit.Check(t, err)
	_, err = c.plugin.GetPluginInfo(t.Context(), &csi.GetPluginInfoRequest{})
	testkit.Check(t, err)
}

func (c *scraped) raisesNothing(t *testing.T) {
	testkit.Eventually(t, 3*timeout, "Prometheus has scraped every target five times", func() bool {
		return c.prometheus.returnsData(t, "count(sum_over_time(up[10m]) >= 5) == 4")
	})
	if !c.prometheus.returnsData(t, "gabion_tls_certificate_lifetime_seconds == 90 * 86400") {
		t.Error("the certificates' lifetime is not the default of 90 days")
	}
	c.prometheus.awaitAlerts(t)
}

func (c *scraped) killServer(t *testing.T) {
	c.victim.Kill()
	c.work(t)
	testkit.Eventually(t, 3*timeout, "the volume counts as degraded", func() bool {
		return c.prometheus.returnsData(t, `gabion_volumes{kind="volume", health="degraded"} == 1`)
	})
	c.prometheus.awaitAlerts(t, "GabionServerDown: The leader hears nothing from server n3 in rack r3.")
	ready(t, c.victim)
	c.whole(t)
	c.prometheus.awaitAlerts(t)
}

func (c *scraped) revert(t *testing.T) {
	v := c.specimen(t, c.at, "reverted", mib)
	awaitEpoch := func(epoch int) {
		connect(t, c.at, v.uris)
		testkit.Eventually(t, 3*timeout, fmt.Sprint("Prometheus has seen cache epoch ", epoch), func() bool {
			return c.prometheus.returnsData(t, fmt.Sprintf("gabion_volume_cache_epoch{volume_id=%q} == %d", v.uris.VolumeID(), epoch))
		})
	}
	awaitEpoch(1)
	cli(t, c.at, "snapshot", "create", "reverted", "before")
	cli(t, c.at, "detach", "reverted")
	cli(t, c.at, "snapshot", "revert", "reverted", "before", "--yes", "reverted")
	var err error
	v.uris, err = c.at.Attach(t.Context(), "reverted")
	testkit.Check(t, err)
	awaitEpoch(2)
	c.prometheus.awaitAlerts(t)
}

// damage corrupts a block of a volume's only replica.
func (c *scraped) damage(t *testing.T) {
	v := c.specimen(t, c.at, "single", mib, "--replicas", "1")
	holder := c.Servers[slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return len(v.files(s, "head.img")) > 0 })]
	v.corrupt(t, holder, 0)
	cliRefuses(t, c.at, 1, "volume", "scrub", "single")
	c.prometheus.awaitAlerts(t,
		fmt.Sprintf("GabionDiskCorrupting: Disk %s on %s has reached --corruption-limit. Replace it.", holder.Disks[0], holder.Node),
		"GabionVolumesDamaged: Volumes and snapshots with lost or conflicting blocks: 1.")
}

func (c *scraped) queryDashboard(t *testing.T) {
	var dashboard struct {
		Templating struct {
			List []struct{ Name, Type, Query string }
		}
		Panels []struct {
			Title, Type string
			Targets     []struct{ Expr string }
		}
	}
	testkit.Check(t, json.Unmarshal([]byte(sourceFile(t, dashboardFile)), &dashboard))
	variables := []string{"$__rate_interval", "1m"}
	for _, v := range dashboard.Templating.List {
		if v.Type == "datasource" {
			continue
		}
		metric, label, _ := strings.Cut(strings.TrimSuffix(strings.TrimPrefix(v.Query, "label_values("), ")"), ", ")
		values := promData[[]string](t, c.prometheus, "label/"+label+"/values", url.Values{"match[]": {metric}})
		if len(values) == 0 {
			t.Fatalf("the variable %s has no value", v.Name)
		}
		variables = append(variables, "$"+v.Name, values[0])
	}
	unscoped := regexp.MustCompile(`\b((gabion|process)_[a-z_]+|ALERTS)\b`)
	for _, panel := range dashboard.Panels {
		if len(panel.Targets) == 0 && panel.Type != "row" {
			t.Errorf("%s has no query", panel.Title)
		}
		for _, target := range panel.Targets {
			expr := strings.NewReplacer(variables...).Replace(target.Expr)
			testkit.Eventually(t, 3*timeout, panel.Title+" has data: "+expr, func() bool {
				c.work(t)
				return c.prometheus.returnsData(t, expr)
			})
			if unscoped.MatchString(strings.ReplaceAll(target.Expr, `{gabion_cluster="$cluster"`, "_SCOPED")) {
				t.Errorf("%s mixes clusters: %s", panel.Title, expr)
			}
		}
	}
}

func (c *scraped) lintMetrics(t *testing.T) {
	for _, target := range c.targets {
		metrics, err := fetchPage(target + "/metrics")
		testkit.Check(t, err)
		lint := exec.CommandContext(t.Context(), "promtool", "check", "metrics")
		lint.Stdin = strings.NewReader(metrics)
		if out, err := lint.CombinedOutput(); err != nil || !strings.Contains(metrics, "gabion_build_info") {
			t.Errorf("%s: %v: %s", target, err, out)
		}
	}
}

func (c *scraped) findNamedMetrics(t *testing.T) {
	known := promData[[]string](t, c.prometheus, "label/__name__/values", nil)
	known = append(known, "gabion_cluster") // a label
	// Only a plugin with kernel devices or NFS, or a cluster with a standby, a slow volume or a verified
	// backup, reports these.
	for metric, file := range map[string]string{
		"device_health":              "csi/plugin/metrics.go",
		"share_exporting":            "csi/share/health.go",
		"share_exports_total":        "csi/share/health.go",
		"share_health":               "csi/share/health.go",
		"volume_wait_seconds":        "server/storagenode/metrics.go",
		"volume_standby_failing":     "server/storagenode/metrics.go",
		"volume_standby_lag_seconds": "server/storagenode/metrics.go",

		"volume_backup_verified_timestamp_seconds": "server/storagenode/metrics.go",
	} {
		if regexp.MustCompile(`(Gauge|Counter)\("` + metric + `"`).MatchString(sourceFile(t, file)) {
			known = append(known, "gabion_"+metric)
		}
	}
	var pages []string
	for _, pattern := range []string{"docs/*.md", "docs/*/*.md", "test/*.md", "test/compat/*.md", "bench/README.md"} {
		matches, err := filepath.Glob("../../" + pattern)
		testkit.Check(t, err)
		pages = append(pages, matches...)
	}
	name := regexp.MustCompile(`\bgabion_[a-z][a-z_]*\*?`)
	for _, file := range append(pages, "../../README.md", "../../"+alertsFile) {
		for _, named := range name.FindAllString(sourceFile(t, strings.TrimPrefix(file, "../../")), -1) {
			prefix, wildcard := strings.CutSuffix(named, "*")
			is := func(k string) bool {
				return k == named || k == named+"_bucket" || wildcard && strings.HasPrefix(k, prefix)
			}
			if !slices.ContainsFunc(known, is) {
				t.Errorf("%s names %s, which Prometheus has not seen", file, named)
			}
		}
	}
}
