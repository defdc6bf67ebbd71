package main

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// job is the options of one fio job. A later option overrides an earlier one.
type job []string

// loadJob reads the job file with this name, and the files that it includes.
func loadJob(dir, name string) (job, error) {
	text, err := os.ReadFile(filepath.Join(dir, name+".fio"))
	if err != nil {
		return nil, err
	}
	var j job
	for _, option := range parseJob(string(text)) {
		file, isInclude := strings.CutPrefix(option, "include ")
		if !isInclude {
			j = append(j, option)
			continue
		}
		included, err := os.ReadFile(filepath.Join(dir, file))
		if err != nil {
			return nil, err
		}
		j = append(j, parseJob(string(included))...)
	}
	return j, nil
}

// parseJob returns the lines of a job file without comments and section headers.
func parseJob(text string) (j job) {
	for line := range strings.Lines(text) {
		if line = strings.TrimSpace(line); line != "" && !strings.ContainsAny(line[:1], "#;[") {
			j = append(j, line)
		}
	}
	return j
}

func (j job) with(options ...string) job { return slices.Concat(j, options) }

// value returns the value of an option, or "" if the job lacks it.
func (j job) value(name string) string {
	for _, option := range slices.Backward(j) {
		if value, ok := strings.CutPrefix(option, name+"="); ok {
			return value
		}
	}
	return ""
}

// lasting sets the length of a job that takes it from BENCH_SECONDS.
func (j job) lasting(length time.Duration) job {
	return j.replacing("${BENCH_SECONDS}", fmt.Sprintf("%dms", length.Milliseconds()))
}

func (j job) replacing(variable, value string) job {
	j = slices.Clone(j)
	for i := range j {
		j[i] = strings.ReplaceAll(j[i], variable, value)
	}
	return j
}

// counting makes a job end after a number of requests, however long they take.
func (j job) counting(requests int64) job {
	return j.lasting(0).with("time_based=0", fmt.Sprint("number_ios=", requests))
}

// limit is the time after which a job counts as hung.
func (j job) limit() time.Duration {
	if length, _ := time.ParseDuration(j.value("runtime")); length > 0 {
		return length + time.Minute
	}
	return 10 * time.Minute
}

// seeded selects the job's random offsets. By default, fio repeats them in every run.
func (j job) seeded(seed int) job { return j.with("randrepeat=0", fmt.Sprint("randseed=", seed)) }

// load is the volumes that one fio process drives at the same time. All belong to one peer.
type load struct {
	targets []peer.Target
	size    int64 // of each volume

	devices  devices // that hold the volumes, if known
	replicas int     // on those devices
}

// sections returns the jobs that run j on every volume.
func (l load) sections(j job) (sections []job) {
	for _, t := range l.targets {
		sections = append(sections, j.with(fmt.Sprint("size=", l.size)).with(t.Options...).redirected().perFile(t.Files)...)
	}
	return sections
}

// script returns a job file that runs j on every volume.
func (l load) script(j job) string {
	var text strings.Builder
	for _, section := range l.sections(j) {
		fmt.Fprintf(&text, "[job]\n%s\n", strings.Join(section, "\n"))
	}
	return text.String()
}

// countJobs returns how many jobs fio starts for the script.
func (l load) countJobs(j job) (jobs int) {
	for _, section := range l.sections(j) {
		clones, _ := strconv.Atoi(section.value("numjobs"))
		jobs += max(1, clones)
	}
	return jobs
}

// perFile turns a job into the jobs of the floor, in which a write goes to every file and a read
// to one. Without files, it returns the job as it is.
func (j job) perFile(files []string) []job {
	if len(files) == 0 {
		return []job{j}
	}
	if strings.HasSuffix(j.value("rw"), "read") {
		files = files[:1]
	}
	if reads, err := strconv.ParseFloat(j.value("rwmixread"), 64); err == nil {
		// Each file gets all the writes, and an equal share of the reads.
		share := reads / float64(len(files))
		j = j.with(fmt.Sprint("rwmixread=", math.Round(100*share/(share+100-reads))))
	}
	if every := j.value("fsync"); every != "" {
		j = j.with("fsync=0", "fdatasync="+every) // a flush need not save the file's times
	}
	var jobs []job
	for _, file := range files {
		jobs = append(jobs, j.with("filename="+strings.ReplaceAll(file, ":", `\:`)))
	}
	return jobs
}

// writesPerRequest is how many of fio's writes make one write request.
func (l load) writesPerRequest() int { return max(1, len(l.targets[0].Files)) }

// pids returns the server processes of all volumes, each once.
func (l load) pids() (pids []int) {
	for _, t := range l.targets {
		pids = append(pids, t.PIDs...)
	}
	slices.Sort(pids)
	return slices.Compact(pids)
}
