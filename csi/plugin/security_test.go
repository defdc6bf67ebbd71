package plugin

import (
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestEnrolledNodeWithoutKubeTrustIsNeitherPlainNorReady(t *testing.T) {
	p := &Plugin{Config: Config{Mode: "node", State: t.TempDir(), servers: []string{"unused.invalid:1"}}, log: slog.New(slog.DiscardHandler)}
	state := fstest.MapFS{"tls/node/mode.json": {Data: []byte(`{"cluster": "c", "tls": true}`)}}
	testkit.Check(t, errors.Join(os.CopyFS(p.State, state), p.dial(t.Context())))
	defer p.client.Close()
	if config, err := p.security.ClientTLS(); config == nil && err == nil {
		t.Error("the plugin connects without TLS")
	}
	p.Open()
	if err := p.Readiness(); err == nil || !strings.Contains(err.Error(), "--kube-trust is missing") {
		t.Errorf("readiness: %v", err)
	}
}

func TestConflictingSecurityOptions(t *testing.T) {
	for want, c := range map[string]Config{
		"a ServiceAccount has one role":    {Mode: "all"},
		"use only one of them":             {Mode: "node", Credentials: "file"},
		"--encryption-secret-dir requires": {Mode: "controller", EncryptionSecretDir: "dir"},
	} {
		testkit.Check(t, c.KubeTrust.Release.Set("gabion/gabion"))
		if err := c.completeKube(); !errors.Is(err, process.ErrUsage) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want a usage error with %q", err, want)
		}
	}
}
