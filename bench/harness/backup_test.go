package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

func TestBackupComparisonRuns(t *testing.T) {
	testkit.Need(t, "restic")
	binary, err := cluster.Binary(t.TempDir())
	testkit.Check(t, err)
	r := newRunner(t, "-binary", binary, "-backup")
	var out strings.Builder
	testkit.Check(t, runBackup(t.Context(), r.config, r.storage, &out))
	if !regexp.MustCompile(`restic's: backup \d+\.\d+, restore \d+\.\d+.*\n.*scattered pages: gabion 1\.\d+, restic \d+\.\d+`).MatchString(out.String()) {
		t.Errorf("no ratios in:\n%s", &out)
	}
}
