package cluster_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// qemu reads its credentials once. It must reconnect after its certificate has expired. The same
// credentials must open nothing else, and nothing at all after a CA rotation.
func TestQemuOutlivesItsCertificate(t *testing.T) {
	t.Parallel() // it mostly waits
	testkit.Need(t, "qemu-io", "nbdinfo")
	s := rig.Start(t, rig.Spec{Servers: 1, TLS: true, Flags: []string{"--certificate-lifetime", (2 * shortLifetime).String()}}).Servers[0]
	for _, name := range []string{"v", "foreign", "later"} {
		testkit.Check(t, s.CreateVolume(t.Context(), name, "32MiB"))
	}
	dir, loaded := t.TempDir(), t.TempDir()
	attach := func(name, node, dir string) (uri, qemu string) {
		printed := cli(t, s, "attach", name, "--node", node, "--nbd-credentials", dir)
		_, options, _ := strings.Cut(printed, "\n--")
		return strings.Replace(strings.Fields(printed)[0], dir, loaded, 1), "--" + strings.TrimSpace(options)
	}
	foreign, _ := attach("foreign", "other", t.TempDir())
	own, options := attach("v", "vm", dir)
	testkit.Check(t, os.CopyFS(loaded, os.DirFS(dir)))
	pass, passes := qemuPasses(t, strings.Fields(options+",reconnect-delay=60")...), int64(0)
	reconnects := func(when string) {
		t.Helper()
		testkit.Check(t, s.Stop())
		testkit.Check(t, s.Start(t.Context()))
		if passes += 16; pass(passes) != nil {
			t.Fatalf("qemu-io fails %s:\n%s", when, s.Log())
		}
	}
	// libnbd does not check the dates of its own certificate, so it shows the server's verdict.
	refuses := func(uri, reason string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		out, err := exec.CommandContext(ctx, "env", "LIBNBD_DEBUG=1", "nbdinfo", "--size", uri).CombinedOutput()
		if err == nil || !strings.Contains(string(out), reason) {
			t.Errorf("got %v, want a refusal with %q:\n%s", err, reason, out)
		}
	}
	testkit.Check(t, pass(0))

	expiry := testkit.Must(pki.Load(loaded)).Leaf().NotAfter
	for ; time.Now().Before(expiry.Add(time.Second)); <-time.After(time.Second) {
		attach("v", "vm", dir) // renews the directory, as the manual says
	}
	reconnects("after the expiry")
	later, _ := attach("later", "vm", dir)
	refuses(later, "opens only the attachments of that time")
	refuses(foreign, "may not use the attachment")
	mentions(t, cliRefuses(t, s, 1, "volume", "show", "v", "--credentials", loaded), "expired")

	system(t, "nbdinfo", "--size", own)

	newCA := func() string {
		fresh := t.TempDir()
		attach("foreign", "other", fresh)
		return fresh
	}
	cli(t, s, "tls", "rotate-ca", "--force", "--timeout", "2m")
	testkit.Check(t, pass(passes+16)) // a rotation interrupts no connection
	testkit.Check(t, os.WriteFile(filepath.Join(loaded, "ca-cert.pem"), bytesOfFile(t, filepath.Join(newCA(), "ca-cert.pem")), 0o600))
	refuses(own, "the certificate of node:vm")
}
