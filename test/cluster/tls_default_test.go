package cluster_test

import (
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

func TestNoFlagIsNeededBeyondLoopback(t *testing.T) {
	if !ownNetwork(t) {
		return
	}
	system(t, "ip", "link", "set", "lo", "up")
	system(t, "ip", "address", "add", "10.0.0.1/32", "dev", "lo")
	t.Setenv("GABION_SERVER", "")
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	binary := layout(t, cluster.Options{}).Binary
	server := exec.CommandContext(t.Context(), binary, "server", "--node", "n1", "--data", t.TempDir(), "--disk", t.TempDir(), "--listen", "10.0.0.1", "--bootstrap")
	server.Stderr = t.Output()
	testkit.Check(t, server.Start())
	t.Cleanup(func() { server.Wait() })
	testkit.Eventually(t, time.Minute, "the CLI finds the server, which requires TLS", func() bool {
		out, _ := exec.Command(binary, "status", "-o", "json").Output()
		return strings.Contains(string(out), `"tls": "required"`)
	})

	tunnel, err := net.Listen("tcp", "127.0.0.1:7400")
	testkit.Check(t, err)
	defer tunnel.Close()
	out, _ := exec.Command(binary, "status", "--timeout", "1s").CombinedOutput()
	mentions(t, string(out), "127.0.0.1:7400")
}
