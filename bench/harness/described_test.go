package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// describeVolume writes the description of a system with three replicas and one existing volume,
// and returns the paths of the description and of the volume.
func describeVolume(t *testing.T, name string) (file, volume string) {
	t.Helper()
	dir := t.TempDir()
	file, volume = filepath.Join(dir, "peer.json"), filepath.Join(dir, "volume")
	text := fmt.Appendf(nil, `{"name": %q, "replicas": 3, "durability": "durable after a flush",
		"size": %d, "fio": ["ioengine=psync", "filename=%s"]}`, name, mib, volume)
	testkit.Check(t, os.WriteFile(file, text, 0o600))
	return file, volume
}

func TestDescribedSystemJoinsSetupsWithItsReplicas(t *testing.T) {
	file, _ := describeVolume(t, "other")
	c, err := parseFlags([]string{"-describe", file}, io.Discard)
	testkit.Check(t, err)
	for _, s := range c.setups() {
		if peers := defaultPeers(c, s); slices.Contains(peers, "other") != (s.Replicas == 3) {
			t.Errorf("the peers for %s are %v", s, peers)
		}
	}
}

func TestDescribedSystemNeedsItsOwnName(t *testing.T) {
	file, _ := describeVolume(t, "floor")
	if _, err := parseFlags([]string{"-describe", file}, io.Discard); err == nil || !strings.Contains(err.Error(), "two peers are named floor") {
		t.Errorf("got %v", err)
	}
}

func TestDescribedSystemNeedsASetup(t *testing.T) {
	file, _ := describeVolume(t, "other")
	if _, err := parseFlags([]string{"-describe", file, "-copies", "2"}, io.Discard); err == nil || !strings.Contains(err.Error(), "no setup has") {
		t.Errorf("got %v", err)
	}
}

func TestExistingVolumeIsNotMeasuredAsBlank(t *testing.T) {
	file, volume := describeVolume(t, "other")
	c, err := parseFlags([]string{
		"-describe", file, "-peers", "other", "-copies", "3", "-cases", "fill", "-size", fmt.Sprint(mib), "-fio", "../fio", "-dir", t.TempDir(),
	}, io.Discard)
	testkit.Check(t, err)
	var report strings.Builder
	testkit.Check(t, compare(t.Context(), c, &storage{dir: c.dir}, &report))
	if _, err := os.Stat(volume); err == nil || !strings.Contains(report.String(), "it cannot create a blank volume") {
		t.Errorf("the case was not skipped:\n%s", &report)
	}
}
