package storagenode

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestIneffectiveFlags(t *testing.T) {
	c := Config{Given: []string{"rack", "kube-node", "rack-optional", "kubeconfig", "kube-token-file", "join-token-file", "backup-rate"}}
	if got := c.ineffectiveFlags(); len(got) != 6 {
		t.Errorf("without the flags that they need: %q", got)
	}
	c.Kube.RackLabel, c.Join, c.BackupTargets = "zone", "n1:7400", "/targets.yaml"
	testkit.Check(t, c.KubeTrust.Release.Set("gabion/gabion"))
	if got := c.ineffectiveFlags(); len(got) != 1 || !strings.HasPrefix(got[0], "--rack has") {
		t.Errorf("with them: %q", got)
	}
}

func TestBootstrapFlagsAreCompared(t *testing.T) {
	c := Config{ExtentSize: 4 << 20, TLS: TLSConfig{CertificateLifetime: time.Hour}}
	geometry := block.Geometry{ExtentSize: 8 << 20}
	tls := &metapb.Security{Trust: &metapb.Trust{PlainNbd: true}, CertificateLifetime: int64(time.Minute)}
	if got := c.compareBootstrapFlags(geometry, tls); got != nil {
		t.Errorf("without flags: %v", got)
	}
	all := []string{"extent-size", "plain-nbd", "certificate-lifetime"}
	for _, flag := range all {
		c.Given = []string{flag}
		if got := c.compareBootstrapFlags(geometry, tls); len(got) != 1 || !strings.Contains(got[0].GetProblem(), "--"+flag) {
			t.Errorf("--%s: %v", flag, got)
		}
	}
	c = Config{Given: all, ExtentSize: geometry.ExtentSize, TLS: TLSConfig{PlainNBD: true, CertificateLifetime: time.Minute}}
	if got := c.compareBootstrapFlags(geometry, tls); got != nil {
		t.Errorf("with the cluster's values: %v", got)
	}
}
