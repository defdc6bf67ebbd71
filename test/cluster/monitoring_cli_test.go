package cluster_test

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// operated is a TLS cluster that holds every kind of secret, and an operator with read-only
// credentials who asks its first server.
type operated struct {
	*racks
	readOnly string // the credentials file
	secrets  secretSet
}

func TestOperatorFindsAndReportsAnOutage(t *testing.T) {
	t.Parallel()
	c := startOperated(t)
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]

	t.Run("healthy", func(t *testing.T) {
		cli(t, n1, "volume", "resize", "v", "--size", "+16mib")
		testkit.Eventually(t, 3*timeout, "the volume has grown", func() bool { return strings.Contains(c.ask(t, "volume", "list", "v"), "v 32MiB") })
		mentions(t, c.ask(t, "volume", "list", "--health", "healthy", "--primary", "n1", "--node", "n3"), " 3 healthy n1 ")
		mentions(t, c.ask(t, "node", "show", "n1"), "state up", "primary of 1 volume: v", "replicas of 1 volume: v", "online", "% 1 ")
		files := c.bundle(t)
		if strings.Contains(files["manifest.json"], `"error"`) {
			t.Errorf("parts failed:\n%s", files["manifest.json"])
		}
		mentions(t, files["volumes.json"], `"attachments": [`+"\n", "AccessDenied")
		mentions(t, files["tls.json"], `"mode": "required"`)
		mentions(t, files["credentials.json"], "read-only:support")
		mentions(t, files[fmt.Sprintf("metrics/127.0.0.1_%d.txt", n3.Ports.HTTP)], "gabion_disk_online")
	})

	n3.Kill()
	t.Run("one server down", func(t *testing.T) {
		testkit.Eventually(t, 3*timeout, "the volume is degraded", func() bool {
			return strings.Contains(c.ask(t, "volume", "list", "--health", "unhealthy", "--disk", "n3:"+n3.Disks[0]), " 3 degraded n1 ")
		})
		testkit.Eventually(t, 3*timeout, "the node's history has the outage", func() bool { return strings.Contains(c.ask(t, "node", "show", "n3"), "NodeDown") })
		mentions(t, c.ask(t, "node", "show", "n3"), "state down", "unhealthy 1 volume: v", "ERROR: node n3")
		files := c.bundle(t)
		mentions(t, files["unhealthy-volumes.json"], `"name": "v"`, `"away": true`)
		mentions(t, files["manifest.json"], "connection refused")
	})

	n2.Kill()
	t.Run("no quorum", func(t *testing.T) {
		testkit.Eventually(t, 3*timeout, "the quorum is lost", func() bool {
			out, _ := n1.CLI(t.Context(), "status", "-o", "json")
			return strings.Contains(out, "No leader")
		})
		files := c.bundle(t, "--timeout", "8s")
		mentions(t, files["status.json"], "No leader")
		mentions(t, files["events.txt"], "NodeDown")
		if _, saved := files["nodes.json"]; saved {
			t.Error("nodes were listed without a leader")
		}
	})
}

// startOperated returns once a scheduled backup has used the target's keys and failed, so that the
// metadata holds an error about them.
func startOperated(t *testing.T) *operated {
	const accessKey, sessionToken = "the-secret-access-key", "the-session-token"
	s3 := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "<Error><Code>AccessDenied</Code><Message>AccessDenied</Message></Error>", http.StatusForbidden)
	}))
	t.Cleanup(s3.Close)
	dir := tempDir(t)
	for name, text := range map[string]string{
		"key":     scheduledKey,
		"s3":      fmt.Sprintf("[default]\naws_access_key_id = id\naws_secret_access_key = %s\naws_session_token = %s\n", accessKey, sessionToken),
		"targets": fmt.Sprintf("targets:\n  default: {url: s3://backups/b, endpoint: %q, region: r, credentials-file: s3, key-file: key}\n", s3.URL),
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	// Fault injection permits intervals of seconds.
	r := startWithVolume(t, "16MiB", rig.Spec{
		TLS:   true,
		Disks: rig.XFS(320 * mib),
		Flags: []string{"--backup-targets", filepath.Join(dir, "targets"), "--fault-injection"},
	})
	n1 := r.Servers[0]
	testkit.Check(t, sessionAt(t, n1, r.uris).WriteDurable([]byte(strings.Repeat(markerData, 256)), 0))
	r.whole(t)
	cli(t, n1, "volume", "move", "v", "--to", "n1")
	cli(t, n1, "volume", "set", "v", "--backup-schedule", "5s")

	c := &operated{racks: r, readOnly: filepath.Join(dir, "support.pem"), secrets: r.secrets(t)}
	cli(t, n1, "credentials", "create", "read-only:support", "--file", c.readOnly)
	c.secrets["the backup key"], c.secrets["the volume's data"] = []byte(scheduledKey), []byte(markerData)
	c.secrets["the S3 key"], c.secrets["the S3 session token"] = []byte(accessKey), []byte(sessionToken)
	testkit.Eventually(t, 3*timeout, "a backup fails", func() bool { return strings.Contains(c.ask(t, "volume", "show", "v"), "AccessDenied") })
	r.AwaitVoters(t)
	return c
}

// ask returns the output of a command with single spaces between its words.
func (c *operated) ask(t *testing.T, args ...string) string {
	t.Helper()
	return strings.Join(strings.Fields(cli(t, c.Servers[0], append(args, "--credentials", c.readOnly)...)), " ")
}

// bundle returns the files of a new support bundle by name, and checks that none has a secret.
func (c *operated) bundle(t *testing.T, flags ...string) map[string]string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "bundle.tar.gz")
	for _, s := range c.Servers {
		flags = append(flags, "--metrics", portAddress(s, s.Ports.HTTP))
	}
	c.ask(t, append([]string{"support-bundle", path}, flags...)...)
	f, err := os.Open(path)
	testkit.Check(t, err)
	defer f.Close()
	z, err := gzip.NewReader(f)
	testkit.Check(t, err)
	files, archive := map[string]string{}, tar.NewReader(z)
	for h, err := archive.Next(); !errors.Is(err, io.EOF); h, err = archive.Next() {
		testkit.Check(t, err)
		content, err := io.ReadAll(archive)
		testkit.Check(t, err)
		_, name, _ := strings.Cut(h.Name, "/")
		files[name] = string(content)
		c.secrets.absentFrom(t, name, files[name])
	}
	return files
}
