package storagenode

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/consensus"
)

func TestFlagsDecideWhetherAServerRunsWithoutTLS(t *testing.T) {
	const remote, loopback, allowed = "192.0.2.1", "127.0.0.1", "<nil>"
	t.Setenv(JoinTokenVariable, "")
	for name, c := range map[string]struct {
		config        Config
		expectsTLS    bool
		restart, join string // with plain data; without a token
	}{
		"loopback": {Config{Listen: loopback}, false, allowed, allowed},
		"insecure": {Config{Listen: remote, Insecure: true}, false, allowed, allowed},
		"default":  {Config{Listen: remote}, true, "gabion tls enable", "gabion token create"},
		"on":       {Config{Listen: loopback, TLS: TLSConfig{Use: TLSOn}}, true, "gabion tls enable", "gabion token create"},
		"stored":   {Config{Listen: remote, TLS: TLSConfig{Use: TLSStored}}, true, allowed, "gabion token create"},
	} {
		if got := c.config.expectsTLS(); got != c.expectsTLS {
			t.Errorf("%s: the flags expect TLS: %v", name, got)
		}
		c.config.Data, c.config.Join = t.TempDir(), "n1:7400"
		for origin, says := range map[consensus.Origin]string{consensus.Joined: c.restart, consensus.Blank: c.join} {
			s := &identity{environment: &environment{Config: c.config}, origin: origin}
			if err := s.loadTLS(t.Context()); !strings.Contains(fmt.Sprint(err), says) {
				t.Errorf("%s, origin %d: got %v, want %q", name, origin, err, says)
			}
		}
	}
}
