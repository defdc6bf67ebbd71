package plugin

import (
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/cmd/internal/process"
)

func TestConflictingSecurityOptions(t *testing.T) {
	for want, c := range map[string]Config{
		"a ServiceAccount has one role":    {Mode: "all"},
		"use only one of them":             {Mode: "node", Credentials: "file"},
		"--encryption-secret-dir requires": {Mode: "controller", EncryptionSecretDir: "dir"},
	} {
		if err := c.KubeTrust.Release.Set("gabion/gabion"); err != nil {
			t.Fatal(err)
		}
		if err := c.completeKube(); !errors.Is(err, process.ErrUsage) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want a usage error with %q", err, want)
		}
	}
}
