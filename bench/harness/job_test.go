package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const jobsDir = "../fio"

func TestLoadJobFollowsIncludes(t *testing.T) {
	j, err := loadJob(jobsDir, writeFlush)
	testkit.Check(t, err)
	j = j.lasting(1500 * time.Millisecond)
	if j.value("bs") != "8k" || j.value("runtime") != "1500ms" || !slices.Contains(j, "group_reporting") {
		t.Errorf("got %q", j)
	}
}

func FuzzParseJob(f *testing.F) {
	f.Add("# comment\n[global]\ninclude common.inc\n\n; comment\nrw=randrw\nrwmixread=70\n")
	f.Fuzz(func(t *testing.T, text string) {
		j := parseJob(text)
		if again := parseJob(strings.Join(j, "\n")); !slices.Equal(j, again) {
			t.Errorf("%q parses again as %q", j, again)
		}
		if n := len(j.perFile([]string{"a", "b", "c"})); n != 1 && n != 3 {
			t.Errorf("the floor has %d jobs", n)
		}
	})
}

func TestFloorWritesAllFilesAndReadsOne(t *testing.T) {
	for _, c := range []struct {
		job           string
		files         int
		option, value string
	}{
		{readDepth32, 1, "iodepth", "32"},
		{readBulk, 1, "filename", "a"},
		{writeDepth32, 3, "iodepth", "32"},
		{writeFlush, 3, "fdatasync", "1"},
		{writeFlush, 3, "fsync", "0"},
		{readWrite, 3, "rwmixread", "44"}, // 70 reads beside 3 × 30 writes
	} {
		j, err := loadJob(jobsDir, c.job)
		testkit.Check(t, err)
		jobs := j.perFile([]string{"a", "b", "c"})
		if got := jobs[0].value(c.option); len(jobs) != c.files || got != c.value {
			t.Errorf("%s: %d files and %s=%s, want %d and %s", c.job, len(jobs), c.option, got, c.files, c.value)
		}
	}
}

func TestScriptHasASectionPerVolume(t *testing.T) {
	l := load{targets: []peer.Target{peer.NBD("one", 7, 8), peer.NBD("two", 7)}, size: 4096}
	want := "[job]\nrw=read\nsize=4096\nioengine=nbd\nuri=one\n[job]\nrw=read\nsize=4096\nioengine=nbd\nuri=two\n"
	if got := l.script(job{"rw=read"}); got != want {
		t.Errorf("got %q", got)
	}
	if pids := l.pids(); !slices.Equal(pids, []int{7, 8}) {
		t.Errorf("the servers are %v, want each once", pids)
	}
}

// Repeated rounds rely on fio taking its offsets from the seed.
func TestSeedSelectsOffsets(t *testing.T) {
	testkit.Need(t, "fio")
	j, err := loadJob(jobsDir, writeDepth1)
	testkit.Check(t, err)
	offsets := func(seed int) (offsets []string) {
		log := filepath.Join(t.TempDir(), "log")
		l := load{targets: []peer.Target{{Options: []string{"ioengine=null", "write_iolog=" + log}}}, size: gib}
		if s, err := l.run(t.Context(), j.counting(10).seeded(seed)); err != nil || s.Requests != 10 {
			t.Fatalf("%d requests, %v", s.Requests, err)
		}
		text, _ := os.ReadFile(log)
		for line := range strings.Lines(string(text)) {
			if _, request, ok := strings.Cut(line, " write "); ok {
				offsets = append(offsets, request)
			}
		}
		return offsets
	}
	if first, again, other := offsets(1), offsets(1), offsets(2); !slices.Equal(first, again) || slices.Equal(first, other) {
		t.Errorf("seed 1 gives %q and %q, seed 2 gives %q", first, again, other)
	}
}

func TestParseReport(t *testing.T) {
	const latency = `"lat_ns":{"mean":2000,"percentile":{"50.000000":1000,"99.000000":4000}}`
	for _, c := range []struct {
		name, report string
		files        int
		want         Sample
		bad          string
	}{
		{name: "read", files: 3, report: "fio: connected\n" + `{"jobs":[{"read":{"total_ios":7,"iops":3.5,` + latency + `}}]}` + "\nbye",
			want: Sample{Requests: 7, IOPS: 3.5, MeanMicros: 2, P50Micros: 1, P99Micros: 4}},
		{name: "mix on three files", files: 3, report: `{"jobs":[{"read":{"total_ios":7,"iops":70},"write":{"total_ios":9,"iops":90,` + latency + `}}]}`,
			want: Sample{Requests: 10, IOPS: 100, MeanMicros: 2, P50Micros: 1, P99Micros: 4}},
		{name: "nothing done", files: 1, bad: "did 0 requests", report: `{"jobs":[{}]}`},
		{name: "failed", files: 1, bad: "error 5", report: `{"jobs":[{"error":5,"read":{"total_ios":1}}]}`},
		{name: "two groups", files: 1, bad: "2 groups", report: `{"jobs":[{},{}]}`},
		{name: "no report", files: 1, bad: "reading fio's report", report: "fio: crashed"},
	} {
		s, err := parseReport([]byte(c.report), c.files)
		if s != c.want || (err == nil) != (c.bad == "") || err != nil && !strings.Contains(err.Error(), c.bad) {
			t.Errorf("%s: got %+v, %v", c.name, s, err)
		}
	}
}

func FuzzParseReport(f *testing.F) {
	f.Add([]byte(`fio: connected {"jobs":[{"write":{"total_ios":9,"iops":90}}]}`))
	f.Fuzz(func(t *testing.T, out []byte) {
		if s, err := parseReport(out, 3); err == nil && s.Requests <= 0 {
			t.Errorf("accepted %+v", s)
		}
	})
}

func TestStraceTotal(t *testing.T) {
	for _, summary := range []string{
		"100.00    1.234567           2    654321        17 total\n",
		"100.00    1.234567           2    654321           total\n",
	} {
		m := straceTotal.FindStringSubmatch("% time     seconds  usecs/call     calls    errors syscall\n" + summary)
		if m == nil || m[1] != "654321" {
			t.Errorf("total of %q: %v", summary, m)
		}
	}
}

func TestEveryJobHasATimeLimit(t *testing.T) {
	j := job{"runtime=${BENCH_SECONDS}"}
	if timed, counted := j.lasting(time.Hour).limit(), j.counting(1).limit(); timed != 61*time.Minute || counted != 10*time.Minute {
		t.Errorf("the limits are %v and %v", timed, counted)
	}
}
