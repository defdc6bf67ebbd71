package cluster_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// payroll is a part of the volume's name, and of its claim's name and namespace.
const payroll = "payroll"

// defaultServer is a server on loopback, with no flag that concerns TLS, and one open volume.
type defaultServer struct {
	*cluster.Server
	id string // of the volume
}

func startDefaultServer(t *testing.T) defaultServer {
	s := start(t, "--insecure=false")
	c, err := client.Dial([]string{s.MetadataAddress()}, client.WithTLS(cluster.Credentials(createCredentialsFile(t, s, "admin:test"))))
	testkit.Check(t, err)
	defer c.Close()
	_, err = c.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{
		Name: payroll, Size: mib, Policy: &metapb.Policy{Replicas: 1}, Claim: &metapb.Claim{Namespace: payroll + "-team", Name: payroll + "-db"},
	})
	testkit.Check(t, err)
	uris, err := s.Attach(t.Context(), payroll)
	testkit.Check(t, err)
	connect(t, s, uris)
	return defaultServer{s, uris.VolumeID()}
}

func createCredentialsFile(t *testing.T, s *cluster.Server, identity string) string {
	file := filepath.Join(tempDir(t), "credentials.pem")
	cli(t, s, "credentials", "create", identity, "--file", file)
	return file
}

func TestDefaultServerRefusesOtherUsers(t *testing.T) {
	needRoot(t)
	t.Parallel()
	s := startDefaultServer(t)
	cli(t, s.Server, "volume", "create", "idle", "--size", "1MiB", "--replicas", "1")
	home, err := os.MkdirTemp("", "nobody") // the user cannot enter the parent of t.TempDir
	testkit.Check(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(home) })
	const nobody = 65534
	testkit.Check(t, os.Chown(home, nobody, nobody))
	system(t, "install", s.Binary, filepath.Join(home, "gabion"))
	for _, command := range []string{"volume list", "volume export idle stolen.raw", "volume delete idle"} {
		cmd := exec.CommandContext(t.Context(), filepath.Join(home, "gabion"), strings.Fields(command)...)
		cmd.Dir, cmd.Env = home, []string{"HOME=" + home, "GABION_SERVER=" + s.MetadataAddress()}
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
		if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), "permission denied: this cluster requires TLS") {
			t.Errorf("gabion %s: %v: %s", command, err, out)
		}
	}
	cli(t, s.Server, "volume", "export", "idle", filepath.Join(home, "own.raw"))
	cli(t, s.Server, "volume", "delete", "idle")
}

func TestNamesAndProfilesNeedCredentials(t *testing.T) {
	t.Parallel()
	s := startDefaultServer(t)
	config := func(file string) *tls.Config {
		c, err := cluster.Credentials(file).ClientTLS()
		testkit.Check(t, err)
		return c
	}
	reader := config(createCredentialsFile(t, s.Server, "read-only:reader"))
	anonymous, foreign := reader.Clone(), reader.Clone()
	anonymous.Certificates = nil
	foreign.Certificates = config(createCredentialsFile(t, start(t, "--insecure=false"), "read-only:reader")).Certificates
	for name, c := range map[string]*tls.Config{"plain": nil, "no certificate": anonymous, "another cluster": foreign} {
		t.Run(name, func(t *testing.T) { s.checkPages(t, pageClient(t, c), false) })
	}
	open := pageClient(t, reader)
	s.checkPages(t, open, true)
	cli(t, s.Server, "credentials", "revoke", "read-only:reader")
	testkit.Eventually(t, timeout, "the revocation applies to the open connection", func() bool {
		status, _ := open(s.Server, "/debug/pprof/cmdline")
		return status == http.StatusForbidden
	})
	s.checkPages(t, open, false)
}

// A cluster without TLS, as older releases created on loopback, needs no flag and hides nothing.
func TestPlainClusterOnLoopbackKeepsWorking(t *testing.T) {
	t.Parallel()
	s := start(t, "--insecure", "--default-replicas=1")
	uris := volume(t, s, payroll, "1MiB")
	testkit.Check(t, s.Stop())
	s.Flags = []string{"--insecure=false", "--default-replicas=1"}
	ready(t, s)
	connect(t, s, uris)
	testkit.Eventually(t, timeout, "the status has no warning", func() bool {
		out, err := s.CLI(t.Context(), "status", "--check", "-o", "json")
		return err == nil && strings.Contains(out, `"tls": "off"`)
	})
	_, metrics := pageClient(t, nil)(s, "/metrics")
	mentions(t, metrics, `volume="`+payroll+`"`)
}

func TestPrometheusGetsNamesWithCredentials(t *testing.T) {
	testkit.Need(t, "prometheus")
	t.Parallel()
	s := startDefaultServer(t)
	example := regexp.MustCompile("(?s)```yaml\n( +scheme: https.*?)```").FindStringSubmatch(sourceFile(t, "docs/operate/alerts.md"))
	if example == nil {
		t.Fatal("docs/operate/alerts.md does not show how to scrape with credentials")
	}
	job := strings.ReplaceAll(example[1], "gabion.pem", createCredentialsFile(t, s.Server, "read-only:prometheus"))
	p := startPrometheus(t, []string{fmt.Sprint("127.0.0.1:", s.Ports.HTTP)}, job)
	testkit.Eventually(t, 3*timeout, "Prometheus has the names", func() bool {
		return p.returnsData(t, `gabion_volume_info{volume="payroll"} * on (volume_id) gabion_volume_claim_info{claim="payroll-db"}`)
	})
}

// pageReader returns the status and the text of a page of a server's HTTP port.
type pageReader func(s *cluster.Server, path string) (int, string)

// pageClient keeps its connection open. Without a configuration it uses plain HTTP.
func pageClient(t *testing.T, config *tls.Config) pageReader {
	c, scheme := &http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: timeout}, "https"
	if config == nil {
		scheme = "http"
	}
	t.Cleanup(c.CloseIdleConnections)
	return func(s *cluster.Server, path string) (int, string) {
		r, err := c.Get(fmt.Sprintf("%s://127.0.0.1:%d%s", scheme, s.Ports.HTTP, path))
		testkit.Check(t, err)
		defer r.Body.Close()
		text, err := io.ReadAll(r.Body)
		testkit.Check(t, err)
		return r.StatusCode, string(text)
	}
}

func (s defaultServer) checkPages(t *testing.T, get pageReader, admitted bool) {
	t.Helper()
	name, claim, namespace, profile := s.id, s.id, s.id, http.StatusForbidden
	if admitted {
		name, claim, namespace, profile = payroll, payroll+"-db", payroll+"-team", http.StatusOK
	}
	_, metrics := get(s.Server, "/metrics")
	mentions(t, metrics, fmt.Sprintf("gabion_volume_info{volume=%q,volume_id=%q} 1", name, s.id),
		fmt.Sprintf("gabion_volume_claim_info{claim=%q,claim_namespace=%q,volume_id=%q} 1", claim, namespace, s.id))
	if !admitted && strings.Contains(metrics, payroll) {
		t.Errorf("the metrics have a name:\n%s", metrics)
	}
	for _, path := range []string{"", "cmdline", "goroutine?debug=2", "heap"} {
		if status, _ := get(s.Server, "/debug/pprof/"+path); status != profile {
			t.Errorf("/debug/pprof/%s: status %d, want %d", path, status, profile)
		}
	}
}
