package kubernetes_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// run runs the Job's script on a new directory, and checks that it leaves nothing there.
func run(t *testing.T, settings ...string) (string, error) {
	t.Helper()
	testkit.Need(t, "fio")
	volume := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "sh", "run.sh", "../fio", volume)
	cmd.Env = slices.Concat(os.Environ(), []string{"BENCH_SIZE=4m", "BENCH_SECONDS=1", "BENCH_JOBS="}, settings)
	out, err := cmd.CombinedOutput()
	if left, _ := os.ReadDir(volume); len(left) > 0 {
		t.Errorf("the script left %v", left)
	}
	return string(out), err
}

func TestScriptReportsEveryJob(t *testing.T) {
	out, err := run(t)
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	files, _ := filepath.Glob("../fio/*.fio")
	for _, file := range files {
		job := strings.TrimSuffix(filepath.Base(file), ".fio")
		row := regexp.MustCompile(`(?m)^` + job + ` +(?:read|write) +[1-9]\d* +[\d.]+ +(\d+) +([1-9]\d*)$`).FindStringSubmatch(out)
		if row == nil {
			t.Fatalf("no row for %s in\n%s", job, out)
		}
		p50, _ := strconv.Atoi(row[1])
		if p99, _ := strconv.Atoi(row[2]); p50 > p99 {
			t.Errorf("the percentiles are out of order: %s", row[0])
		}
	}
}

func TestScriptFillsBeforeTheSelectedJobs(t *testing.T) {
	out, err := run(t, "BENCH_JOBS=randrw-4k-depth32,fill-1m")
	want := regexp.MustCompile(`\nJOB .*\nfill-1m +write .*\nrandrw-4k-depth32 +read .*\nrandrw-4k-depth32 +write .*\n$`)
	if err != nil || !want.MatchString(out) {
		t.Errorf("%v:\n%s", err, out)
	}
}

func TestScriptNamesABadSetting(t *testing.T) {
	for name, value := range map[string]string{"BENCH_SIZE": "2Gi", "BENCH_SECONDS": "0", "BENCH_JOBS": "randwrite"} {
		if out, err := run(t, name+"="+value); err == nil || !strings.Contains(out, name) || strings.Contains(out, "IOPS") {
			t.Errorf("%s=%s: %v:\n%s", name, value, err, out)
		}
	}
}

func TestConfigMapHasEveryJobFile(t *testing.T) {
	kustomization, err := os.ReadFile("../fio/kustomization.yaml")
	testkit.Check(t, err)
	var listed []string
	for _, item := range regexp.MustCompile(`(?m)^ +- (\S+)$`).FindAllSubmatch(kustomization, -1) {
		listed = append(listed, "../fio/"+string(item[1]))
	}
	files, _ := filepath.Glob("../fio/*")
	files = slices.DeleteFunc(files, func(file string) bool { return filepath.Ext(file) == ".yaml" })
	if slices.Sort(listed); !slices.Equal(listed, files) {
		t.Errorf("bench/fio/kustomization.yaml lists %v, not %v", listed, files)
	}
}
