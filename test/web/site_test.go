package web

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// site is a cluster that requires TLS, with `gabion ui` in front. Its servers are store-1, store-2
// and so on, in rack-a, rack-b and rack-c in turn. Each has two XFS disks.
type site struct {
	*rig.Cluster
	dir string
	api *client.Client // with admin credentials
	ui  *ui            // with read-only credentials

	secrets map[string]string // what must never reach the browser, and its description
}

func newSite(t *testing.T, dir string, servers int, diskSize int64, flags ...string) *site {
	t.Helper()
	s := &site{dir: dir, secrets: map[string]string{"PRIVATE KEY": "a PEM key"}}
	key := rand.Text()
	s.secrets[key] = "the backup key"
	testkit.Check(t, os.WriteFile(s.path("key"), []byte(key), 0o600))
	testkit.Check(t, os.WriteFile(s.path("s3"), []byte("[default]\naws_access_key_id = a\naws_secret_access_key = b\n"), 0o600))
	// The listener of the target hung never accepts a connection.
	targets := fmt.Sprintf(`targets:
  default: {url: %q, init: true, key-file: key}
  spare: {url: %q, init: true}
  hung: {url: "s3://bucket/prefix", endpoint: "http://%s", region: test, credentials-file: s3}
`, s.path("backups"), s.path("spare"), loopback.Listen(t).Addr())
	testkit.Check(t, os.WriteFile(s.path("targets.yaml"), []byte(targets), 0o600))

	s.Cluster = rig.New(rig.Spec{
		Dir: dir, Racks: "rack-a rack-b rack-c", TLS: true, Disks: rig.XFS(diskSize, diskSize),
		Flags:          append([]string{"--backup-targets", s.path("targets.yaml"), "--fault-injection"}, flags...),
		BootstrapFlags: []string{"--extent-size", "1MiB"},
	})
	for i := range servers {
		server := s.AddWith(t, cluster.Options{Node: fmt.Sprint("store-", i+1)})
		s.keepKeySecret(t, string(server.Credentials()))
		if token := server.Token; token != "" {
			s.secrets[token[strings.LastIndex(token, ".")+1:]] = "the secret of a join token"
		}
	}
	var err error
	s.api, err = client.Dial(s.Addresses(), client.WithTLS(cluster.Credentials(s.createCredentials(t, "admin:test"))))
	testkit.Check(t, err)
	t.Cleanup(func() { s.api.Close() })
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(s.cli(t, "events"))
		}
	})
	s.cli(t, "backup", "policy", "set", "--schedule", "none") // or the status warns of missing backups
	s.ui = s.startUI(t, "read-only:browser")
	return s
}

func (s *site) path(elements ...string) string {
	return filepath.Join(s.dir, filepath.Join(elements...))
}

// cli runs a command on the first server, which no test kills. It also works in a cleanup.
func (s *site) cli(t *testing.T, args ...string) string {
	t.Helper()
	out, err := s.Servers[0].CLI(context.WithoutCancel(t.Context()), append(args, "--timeout", timeout.String())...)
	testkit.Check(t, err)
	return out
}

// volume returns the current state of a volume or snapshot.
func (s *site) volume(t *testing.T, name string) *metapb.GetVolumeResponse {
	t.Helper()
	r, err := s.api.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	testkit.Check(t, err)
	return r
}

func (s *site) id(t *testing.T, name string) string {
	t.Helper()
	return s.volume(t, name).GetVolume().GetId()
}

// createVolume creates a volume of 1 GiB for a claim, and returns its name.
func (s *site) createVolume(t *testing.T, name, namespace, claim string) string {
	t.Helper()
	_, err := s.api.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{
		Name: name, Size: 1024 * mib, Claim: &metapb.Claim{Namespace: namespace, Name: claim},
	})
	testkit.Check(t, err)
	return name
}

// slowCopies limits resyncs and moves to 1 MiB/s until the test ends or calls the result.
func (s *site) slowCopies(t *testing.T) (release func()) {
	t.Helper()
	s.cli(t, "rebalance", "limit", "1MiB/s")
	release = func() { s.cli(t, "rebalance", "limit", "none") }
	t.Cleanup(release)
	return release
}

// keepKeySecret adds the private key in a credentials file to the secrets.
func (s *site) keepKeySecret(t *testing.T, file string) {
	t.Helper()
	text, err := os.ReadFile(file)
	testkit.Check(t, err)
	_, key, found := strings.Cut(string(text), "-----BEGIN PRIVATE KEY-----\n")
	if !found {
		t.Fatalf("%s has no key", file)
	}
	line, _, _ := strings.Cut(key, "\n")
	s.secrets[line] = "the key in " + file
}

// keepTokenSecret adds an attachment's token to the secrets, in each of its likely encodings.
func (s *site) keepTokenSecret(t *testing.T, uris cluster.URIs) {
	t.Helper()
	_, text, _ := strings.Cut(uris.Export(), "/")
	token, err := base64.RawURLEncoding.DecodeString(text)
	testkit.Check(t, err)
	for _, spelling := range []string{text, base64.RawStdEncoding.EncodeToString(token), hex.EncodeToString(token)} {
		s.secrets[spelling] = "an attachment token"
	}
}

// ui is a running `gabion ui`.
type ui struct {
	url         string // ends with a slash
	credentials string
	cmd         *exec.Cmd
}

// createCredentials returns the path of new credentials for an identity.
func (s *site) createCredentials(t *testing.T, identity string) string {
	t.Helper()
	file := s.path(identity + ".pem")
	s.cli(t, "credentials", "create", identity, "--file", file)
	s.keepKeySecret(t, file)
	return file
}

// startUI runs `gabion ui` with new credentials for an identity, until the test ends.
func (s *site) startUI(t *testing.T, identity string) *ui {
	t.Helper()
	return s.runUI(t, s.createCredentials(t, identity), "127.0.0.1:0", s.targetFlags()...)
}

func (s *site) runUI(t *testing.T, credentials, address string, flags ...string) *ui {
	t.Helper()
	cmd := exec.Command(s.Servers[0].Binary, slices.Concat(
		[]string{"ui", "--listen", address, "--server", strings.Join(s.Addresses(), ","), "--credentials", credentials},
		flags)...)
	cmd.Stderr = t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out, err := cmd.StdoutPipe()
	testkit.Check(t, err)
	testkit.Check(t, cmd.Start())
	u := &ui{credentials: credentials, cmd: cmd}
	t.Cleanup(func() { u.stop(t) })
	line, err := bufio.NewReader(out).ReadString('\n')
	if u.url = strings.TrimSpace(line); !strings.HasPrefix(u.url, "http://127.0.0.1:") {
		t.Fatalf("gabion ui printed %q: %v", line, err)
	}
	return u
}

func (s *site) targetFlags() []string {
	return []string{"--target", s.path("backups"), "--key-file", s.path("key")}
}

// address returns HOST:PORT.
func (u *ui) address() string { return strings.Split(u.url, "/")[2] }

func (u *ui) stop(t *testing.T) {
	t.Helper()
	if u.cmd.ProcessState != nil {
		return
	}
	u.cmd.Process.Signal(syscall.SIGTERM)
	if err := u.cmd.Wait(); err != nil {
		t.Errorf("gabion ui, after SIGTERM: %v", err)
	}
}
