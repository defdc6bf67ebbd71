package interop

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const tlsVolumeSize = 32 << 20

// useTLSServer replaces the shared server, for one test, by one that requires TLS and has volume v.
func useTLSServer(t *testing.T) {
	testkit.Need(t, "qemu-img", "qemu-io", "nbdinfo", "nbdcopy")
	secured := rig.New(rig.Spec{Binary: server.Binary, TLS: true}).Add(t)
	shared := server
	server = secured
	t.Cleanup(func() {
		server = shared
		if err := secured.Stop(); err != nil {
			t.Error(err)
		}
	})
	gabion(t, "volume", "create", "v", "--size", "32MiB", "--replicas", "1")
}

// access is the output of `gabion attach`, and the directory of credentials that it names.
type access struct{ printed, dir string }

func attachTLS(t *testing.T) access {
	dir := t.TempDir()
	return access{gabion(t, "attach", "v", "--node", "a", "--nbd-credentials", dir), dir}
}

func (a access) uri() string { return strings.Fields(a.printed)[0] }

func (a access) plainURI() string {
	uri, _, _ := strings.Cut(a.uri(), "?")
	return strings.Replace(uri, "nbds:", "nbd:", 1)
}

// qemu returns the printed options, followed by more.
func (a access) qemu(more ...string) []string {
	_, options, _ := strings.Cut(a.printed, "\n--")
	return append(strings.Fields("--"+options), more...)
}

// in returns the same access with other credentials.
func (a access) in(dir string) access { return access{strings.ReplaceAll(a.printed, a.dir, dir), dir} }

// copied returns the access with a copy of some of its files, which no renewal changes.
func (a access) copied(t *testing.T, pattern string) access {
	dir := t.TempDir()
	files, _ := filepath.Glob(filepath.Join(a.dir, pattern))
	run(t, "cp", append(files, dir)...)
	return a.in(dir)
}

func (a access) works(t *testing.T) {
	t.Run("libnbd", func(t *testing.T) {
		if out := run(t, "nbdinfo", a.uri()); !strings.Contains(out, "with TLS") {
			t.Error(out)
		}
	})
	t.Run("qemu", func(t *testing.T) { run(t, "qemu-io", a.qemu("-c", "write -P 7 0 1M", "-c", "read -P 7 0 1M")...) })
}

// refused checks that both clients fail and show the reason, which libnbd does only when debugging.
func (a access) refused(reason string) func(*testing.T) {
	return func(t *testing.T) {
		failsWith(t, reason, "env", "LIBNBD_DEBUG=1", "nbdinfo", a.uri())
		failsWith(t, reason, "qemu-io", a.qemu("-c", "read 0 4k")...)
	}
}

func failsWith(t *testing.T, text, program string, args ...string) {
	t.Helper()
	_, diagnostics, err := try(t, program, args...)
	if err == nil || !strings.Contains(diagnostics, text) {
		t.Errorf("%s: %v, want a failure with %q\n%s", program, err, text, diagnostics)
	}
}

func TestTLS(t *testing.T) {
	useTLSServer(t)
	a := attachTLS(t)
	t.Run("as printed", a.works)
	t.Run("copy", func(t *testing.T) {
		source, back := sparseFile(t, tlsVolumeSize), filepath.Join(t.TempDir(), "back.raw")
		run(t, "nbdcopy", "--flush", source, a.uri())
		run(t, "nbdcopy", a.uri(), back)
		sameFile(t, source, back)
		os.Remove(back)
		run(t, "qemu-img", append([]string{"convert"}, a.qemu(back)...)...)
		sameFile(t, source, back)
	})
	t.Run("no certificate", a.copied(t, "ca-*").refused("requires a client certificate"))

	reader := a.in(t.TempDir())
	gabion(t, "credentials", "create", "read-only:r", "--file", reader.dir+"/")
	t.Run("wrong role", reader.refused("read-only:r may not use NBD"))

	t.Run("plain", func(t *testing.T) {
		failsWith(t, "connect with the nbds:// URI", "env", "LIBNBD_DEBUG=1", "nbdinfo", a.plainURI())
		failsWith(t, "connect with the nbds:// URI", "qemu-img", "info", a.plainURI())
	})
	t.Run("plain NBD allowed", func(t *testing.T) {
		gabion(t, "tls", "set", "--plain-nbd")
		run(t, "nbdinfo", a.plainURI())
		qemuIO(t, a.plainURI(), "write -P 1 0 4k", "read -P 1 0 4k")
		a.works(t)
	})
	gabion(t, "credentials", "revoke", "node:a")
	t.Run("revoked", a.refused("revoked"))
}

// GnuTLS and qemu's own checks accept the cross-signed chains of a rotation.
func TestTLSRotation(t *testing.T) {
	useTLSServer(t)
	a := attachTLS(t)
	before := a.copied(t, "*.pem")
	// The rotation waits for this client, which never renews.
	gabion(t, "credentials", "create", "node:late", "--file", filepath.Join(t.TempDir(), "late.pem"))
	if _, err := server.CLI(t.Context(), "tls", "rotate-ca", "--timeout", "3s"); err == nil || !strings.Contains(err.Error(), "node:late") {
		t.Fatalf("the rotation does not wait for node:late: %v", err)
	}
	// The server's own certificate, the cross-certificate and the old CA; then both trusted CAs.
	if n := run(t, "grep", "-c", "BEGIN CERTIFICATE", string(server.Credentials())); n != "5\n" {
		t.Fatalf("the server's credentials hold %s certificates", n)
	}
	t.Run("during, with the old CA", before.works)
	gabion(t, "credentials", "renew", a.dir)
	t.Run("during, with both CAs", a.works)

	gabion(t, "tls", "rotate-ca", "--force")
	t.Run("after, with both CAs", a.works)
	gabion(t, "credentials", "renew", a.dir)
	t.Run("after, with the new CA", a.works)
	t.Run("after, with the old CA", before.refused("certificate"))
}
