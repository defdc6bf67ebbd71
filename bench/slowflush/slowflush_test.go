package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	"github.com/gabion-storage/gabion/internal/testkit/slowdisk"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

func TestFilesAreSlowWhileTheCommandRuns(t *testing.T) {
	slowdisk.Need(t)
	dir := t.TempDir()
	a, b := filepath.Join(dir, "a"), filepath.Join(dir, "b")
	for _, path := range []string{a, b} {
		testkit.Check(t, os.WriteFile(path, nil, 0o600))
	}
	began := time.Now()
	code, err := run([]string{"200ms", a, b, "--", "sh", "-c", `sync "$0" "$1" && exit 7`, a, b})
	if took := time.Since(began); err != nil || code != 7 || took < 400*time.Millisecond {
		t.Errorf("got %d, %v after %v; want the command's exit code 7 after two flushes", code, err, took)
	}
	if _, err := run([]string{"4ms", a, dir, "--", "true"}); err == nil || !strings.Contains(err.Error(), "not a regular file") {
		t.Errorf("got %v for a directory", err)
	}
	if mounts := testkit.Must(os.ReadFile("/proc/self/mounts")); strings.Contains(string(mounts), dir) {
		t.Errorf("a file is still covered:\n%s", mounts)
	}
}

func TestBadArgumentsAreRefused(t *testing.T) {
	for _, args := range []string{"", "4ms file true", "4ms -- true", "4ms file --", "4 file -- true", "-1ms file -- true", "2s file -- true"} {
		if _, err := run(strings.Fields(args)); err == nil || !strings.Contains(err.Error(), "4ms") {
			t.Errorf("%q: got %v, want an error with an example", args, err)
		}
	}
}
