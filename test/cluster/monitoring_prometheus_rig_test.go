package cluster_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

const (
	alertsFile    = "deploy/helm/gabion/files/alerts.yaml"
	dashboardFile = "deploy/helm/gabion/files/dashboard.json"
	// manualCluster is the label gabion_cluster in the manual's configuration of Prometheus.
	manualCluster = "production"
)

func sourceFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", path))
	testkit.Check(t, err)
	return string(text)
}

// serveHTTP runs a program until the test ends. It passes a loopback address in the given flag, and
// returns that address once the program answers at the path.
func serveHTTP(t *testing.T, flag, path string, line ...string) (address string) {
	t.Helper()
	ports, err := daemon.FreePorts(1)
	testkit.Check(t, err)
	address = fmt.Sprint("127.0.0.1:", ports[0])
	var log strings.Builder
	cmd := exec.Command(line[0], append(line[1:], flag+"="+address)...)
	cmd.Stdout, cmd.Stderr = &log, &log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	testkit.Check(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		if t.Failed() {
			t.Logf("log of %s:\n%s", line[0], &log)
		}
	})
	testkit.Eventually(t, 3*timeout, line[0]+" is ready", func() bool {
		_, err := fetchPage(address + path)
		return err == nil
	})
	return address
}

func fetchPage(address string) (string, error) {
	answer, err := http.Get("http://" + address)
	if err != nil {
		return "", err
	}
	defer func() { _ = answer.Body.Close() }()
	body, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s: %s", address, answer.Status, body)
	}
	return string(body), err
}

// startCSIController returns the address of the controller's metrics, and a client.
func startCSIController(t *testing.T, s *cluster.Server) (string, csi.IdentityClient) {
	t.Helper()
	dir := tempDir(t)
	endpoint := "unix://" + filepath.Join(dir, "csi.sock")
	address := serveHTTP(t, "--http", "/readyz", gabionPath, "csi", "--mode=controller", "--endpoint="+endpoint, "--state="+dir,
		"--server="+s.MetadataAddress(), "--credentials="+string(newCredentials(t, s, "controller:csi")))
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return address, csi.NewIdentityClient(conn)
}

// promServer is the address of a Prometheus.
type promServer string

// startPrometheus uses the configuration that the manual gives for plain machines, and the rules as
// they are shipped. It appends more to the configuration.
func startPrometheus(t *testing.T, servers []string, more string) promServer {
	t.Helper()
	example := regexp.MustCompile("(?s)```yaml\n(rule_files.*?)```").FindStringSubmatch(sourceFile(t, "docs/operate/alerts.md"))
	if example == nil {
		t.Fatal("docs/operate/alerts.md has no configuration of Prometheus")
	}
	config := strings.Replace(example[1], "n1:7480, n2:7480, n3:7480", strings.Join(servers, ", "), 1) + more +
		"global: {scrape_interval: 1s, evaluation_interval: 1s}\n"
	if strings.Contains(config, ":7480") {
		t.Fatalf("the manual's targets have changed:\n%s", config)
	}
	dir := tempDir(t)
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o600))
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "alerts.yaml"), []byte(sourceFile(t, alertsFile)), 0o600))
	return promServer(serveHTTP(t, "--web.listen-address", "/-/ready",
		"prometheus", "--config.file="+filepath.Join(dir, "prometheus.yml"), "--storage.tsdb.path="+filepath.Join(dir, "data")))
}

// promData calls the HTTP API.
func promData[Data any](t *testing.T, p promServer, path string, query url.Values) Data {
	t.Helper()
	body, err := fetchPage(string(p) + "/api/v1/" + path + "?" + query.Encode())
	testkit.Check(t, err)
	var answer struct{ Data Data }
	testkit.Check(t, json.Unmarshal([]byte(body), &answer))
	return answer.Data
}

// returnsData reports whether a query has a result that is a number.
func (p promServer) returnsData(t *testing.T, expr string) bool {
	t.Helper()
	type sample struct{ Value [2]json.RawMessage }
	result := promData[struct{ Result []sample }](t, p, "query", url.Values{"query": {expr}}).Result
	return slices.ContainsFunc(result, func(s sample) bool { return string(s.Value[1]) != `"NaN"` })
}

// awaitAlerts waits until every rule was evaluated again without an error, and exactly the given
// alerts are pending or firing. Each is given as its name and description.
func (p promServer) awaitAlerts(t *testing.T, want ...string) {
	t.Helper()
	type rule struct {
		Name, Health, LastError string
		LastEvaluation          time.Time
		Alerts                  []struct{ Annotations map[string]string }
	}
	var got []string
	began := time.Now()
	defer func() { t.Logf("alerts: %q", got) }()
	testkit.Eventually(t, 3*timeout, fmt.Sprintf("the alerts are %q", want), func() bool {
		got = nil
		groups := promData[struct{ Groups []struct{ Rules []rule } }](t, p, "rules", nil).Groups
		for _, g := range groups {
			for _, r := range g.Rules {
				if r.Health != "ok" || r.LastEvaluation.Before(began) {
					got = append(got, r.Name+" was not evaluated: "+r.LastError)
				}
				for _, a := range r.Alerts {
					got = append(got, r.Name+": "+a.Annotations["description"])
				}
			}
		}
		slices.Sort(got)
		return len(groups) > 0 && slices.Equal(got, want)
	})
}
