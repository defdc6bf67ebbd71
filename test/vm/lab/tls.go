package lab

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
)

// Released is the newest released binary. Only scenarios that set Scenario.Released have it.
const Released = "/gabion/bin/gabion-released"

// StartSecure starts the servers of a new cluster that requires TLS. The first one bootstraps it.
func (t *T) StartSecure(servers ...*Server) {
	for i, s := range servers {
		s.secure = true
		if i > 0 {
			file := filepath.Join(s.dir, "token")
			t.Check(os.WriteFile(file, []byte(servers[0].CLI("token", "create")), 0o600), "the join token")
			s.place = append(s.place, "--join-token-file", file)
		}
		s.Start()
	}
}

// Credentials creates a credentials file for ROLE:NAME, and returns its path.
func (s *Server) Credentials(identity string) string {
	file := filepath.Join(s.t.Dir, identity+".pem")
	s.CLI("credentials", "create", identity, "--file", file)
	return file
}

// Encrypted reports whether the node has NBD connections, and the kernel encrypts them all. It
// fails the scenario if the kernel could not decrypt a record.
func (n *Network) Encrypted() bool {
	if failures := tlsCounter("TlsDecryptError"); failures > 0 {
		n.t.Fatalf("the kernel could not decrypt %d records", failures)
	}
	count := len(n.Connections())
	return count > 0 && tlsCounter("TlsCurrTxSw") == count && tlsCounter("TlsCurrRxSw") == count
}

// tlsCounter returns one of the kernel's TLS statistics, or 0 without the module.
func tlsCounter(name string) (value int) {
	if match := regexp.MustCompile(name + `\s+(\d+)`).FindStringSubmatch(ReadText("/proc/net/tls_stat")); match != nil {
		value, _ = strconv.Atoi(match[1])
	}
	return value
}

// SetKeyLimit changes the bytes per TLS key in the state file of the volume's device. The plugin
// must not be running.
func (v *Volume) SetKeyLimit(bytes int) {
	v.t.Sh("sh", "-c", fmt.Sprintf(`sed -i -E 's/("key_limit": )[0-9]+/\1%d/' %s/nbd/%s_*.json`, bytes, stateDir, v.ID))
}

// WithoutModule unloads a kernel module, and keeps it from loading until restore is called.
func (t *T) WithoutModule(name string) (restore func()) {
	file := "/etc/modprobe.d/without-" + name + ".conf"
	restore = func() { _ = os.Remove(file) }
	t.Cleanup(restore)
	t.Sh("modprobe", "-r", name)
	t.Check(os.WriteFile(file, []byte("install "+name+" /bin/false\n"), 0o600), "disabling the module %s", name)
	return restore
}
