package storagenode

import (
	"cmp"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/hostcheck"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

const (
	maxConditions = 100 // in one report

	// debounce is how long a volume's problem must last before it is reported, so that opening a
	// volume raises none. The problem must also be absent for this long before it is cleared,
	// because it disappears briefly whenever blocked requests are retried.
	debounce = 3 * time.Second
)

// condition returns a problem for `gabion status`, within the limits of a heartbeat's texts.
func condition(severity metapb.Condition_Severity, object, problem, remedy string) *metapb.Condition {
	return &metapb.Condition{
		Severity: severity, Object: metapb.TruncateText(object), Problem: metapb.TruncateText(problem), Remedy: metapb.TruncateText(remedy),
	}
}

// warning returns a warning about this node.
func (c *Config) warning(problem, remedy string) *metapb.Condition {
	return condition(metapb.Condition_WARNING, "node "+c.Node, problem, remedy)
}

// conditionTracker finds this node's problems for `gabion status`, other than those that disk
// states already show. It is not safe for concurrent use.
type conditionTracker struct {
	disks    func() []replica.Report
	volumes  func() []core.VolumeStatus
	problems map[block.VolumeID]volumeProblem
}

// volumeProblem is the most recent problem of a volume.
type volumeProblem struct {
	first, last     time.Time // when it was observed
	problem, remedy string
	degraded        bool // I/O is not blocked, so it clears without delay
}

func (c *conditionTracker) current() []*metapb.Condition {
	var list []*metapb.Condition
	add := func(severity metapb.Condition_Severity, object, problem, remedy string) {
		list = append(list, condition(severity, object, problem, remedy))
	}
	addError := func(object, problem, remedy string) { add(metapb.Condition_ERROR, object, problem, remedy) }
	for _, d := range c.disks() {
		if d.ID.IsZero() && !d.Online {
			addError("disk "+d.Path, "The disk cannot be opened: "+d.Problem+".", "Check the kernel log and the mount. The server adds the disk as soon as it can open it.")
		}
		if n := len(d.Unknown); n > 0 {
			addError("disk "+d.ID.String(),
				fmt.Sprintf("The metadata service does not know %d volumes on %s (the first is %s): the metadata is older than the disk, or the disk came from elsewhere.", n, d.Path, d.Unknown[0]),
				"The server leaves their files untouched. Restore a newer backup of the metadata, or return the disk to where it came from.")
		}
	}
	problems, now := make(map[block.VolumeID]volumeProblem, len(c.problems)), time.Now()
	for _, v := range c.volumes() {
		w, known := c.problems[v.ID]
		if v.Problem != "" {
			if !known {
				w.first = now
			}
			w.last, w.problem, w.remedy, w.degraded = now, v.Problem, v.Remedy, v.Degraded
		} else if !known || w.degraded || now.Sub(w.last) >= debounce {
			continue
		}
		problems[v.ID] = w
		switch {
		case w.last.Sub(w.first) < debounce:
			continue
		case w.degraded:
			add(metapb.Condition_WARNING, "volume "+v.Name, w.problem, w.remedy)
			list[len(list)-1].ResyncLeft = resyncLeft(v)
		default:
			addError("volume "+v.Name, w.problem, w.remedy)
		}
		list[len(list)-1].VolumeId = v.ID.String()
	}
	c.problems = problems
	if more := len(list) - maxConditions; more > 0 {
		// The leader gives the omitted problems the cause of the last one that is listed.
		slices.SortStableFunc(list, func(a, b *metapb.Condition) int { return cmp.Compare(urgency(b), urgency(a)) })
		severity := list[maxConditions].GetSeverity()
		list = list[:maxConditions]
		add(severity, "metrics", fmt.Sprintf("This node has %d more problems.", more), "See gabion_volume_problem and the disk metrics on its HTTP port.")
	}
	return list
}

// urgency ranks errors above warnings, and those above resyncs that are under way.
func urgency(c *metapb.Condition) int {
	if c.ResyncLeft != nil {
		return 0
	}
	return int(c.GetSeverity())
}

// resyncLeft returns the bytes that a volume's resyncs have yet to compare, or nil if none runs at
// its ordinary speed.
func resyncLeft(v core.VolumeStatus) (left *int64) {
	for _, m := range v.Replicas {
		if m.State == core.StateResyncing && !m.Slowed {
			left = cmp.Or(left, new(int64))
			*left += m.Left
		}
	}
	return left
}

// hostCheckInterval is how long findings are reused while the disks stay the same. A remount can
// change them.
const hostCheckInterval = 10 * time.Second

// hostChecker runs the checks of `gabion doctor` on the directories of a running server. It is not
// safe for concurrent use.
type hostChecker struct {
	config *Config
	disks  func() []replica.Report
	log    *slog.Logger

	dirs    []hostcheck.Dir // --data, then the online disks
	failed  []hostcheck.Finding
	checked time.Time
}

func newHostChecker(c *Config, disks func() []replica.Report, log *slog.Logger) *hostChecker {
	data, _ := hostcheck.Stat(c.Data) // the server holds its lock
	data.Path, data.Data = c.Data, true
	return &hostChecker{config: c, disks: disks, log: log, dirs: []hostcheck.Dir{data}}
}

// currentDirs does not access the disks, which may hang. It examines a disk's parent once.
func (h *hostChecker) currentDirs() []hostcheck.Dir {
	dirs := []hostcheck.Dir{h.dirs[0]}
	for _, r := range h.disks() {
		if !r.Online {
			continue
		}
		if i := slices.IndexFunc(h.dirs[1:], func(d hostcheck.Dir) bool { return d.Path == r.Path && d.Device == r.Device }); i >= 0 {
			dirs = append(dirs, h.dirs[1+i])
		} else {
			dirs = append(dirs, hostcheck.Dir{Path: r.Path, Device: r.Device, MountPoint: !onDevice(filepath.Dir(r.Path), r.Device)})
		}
	}
	return dirs
}

// refresh repeats the checks if they are due, and logs each new problem.
func (h *hostChecker) refresh() {
	dirs := h.currentDirs()
	if slices.Equal(dirs, h.dirs) && time.Since(h.checked) < hostCheckInterval {
		return
	}
	failed := slices.DeleteFunc(hostcheck.Local().Check(dirs), func(f hostcheck.Finding) bool { return !f.Failed() })
	for _, f := range failed {
		if slices.Contains(h.failed, f) {
			continue
		}
		log := h.log.Info
		if h.warnsOf(f.Check) {
			log = h.log.Warn
		}
		log("a directory does not pass a host check", "check", f.Check, "path", f.Dir.Path, "problem", f.Message, "remedy", f.Remedy)
	}
	h.dirs, h.failed, h.checked = dirs, failed, time.Now()
}

// warnsOf reports whether a failure of the check belongs in `gabion status`.
func (h *hostChecker) warnsOf(check string) bool {
	if check == hostcheck.MountPoint {
		return h.config.RequireMounts
	}
	return slices.Contains(hostcheck.Risks(), check) && !slices.Contains(h.config.AcceptedRisks, check)
}

// conditions returns one warning for each check that some directories fail.
func (h *hostChecker) conditions() (list []*metapb.Condition) {
	h.refresh()
	for _, check := range append(hostcheck.Risks(), hostcheck.MountPoint) {
		failed := slices.DeleteFunc(slices.Clone(h.failed), func(f hostcheck.Finding) bool { return f.Check != check })
		if len(failed) > 0 && h.warnsOf(check) {
			list = append(list, h.config.warning(describeFindings(failed)))
		}
	}
	return list
}

// describeFindings words the failures of one check. The remedy names no directory, so that the
// leader can merge the reports of many servers.
func describeFindings(failed []hostcheck.Finding) (problem, remedy string) {
	paths := view.All(func(f hostcheck.Finding) string { return f.Dir.Path }, failed)
	first := failed[0]
	if first.Check == hostcheck.MountPoint {
		return "These disks are not mount points, so volumes can fill the file system that contains them: " + strings.Join(paths, ", ") + ".",
			"Mount a file system at another path, and move each there with `gabion disk replace DISK PATH`. " +
				"To accept plain directories, turn off --require-mounts (the chart's server.requireMounts)."
	}
	kind := "Disk"
	if first.Dir.Data {
		kind = "The data directory"
	}
	problem = fmt.Sprintf("%s %s is unsafe: %s.", kind, first.Dir.Path, first.Message)
	if len(paths) > 1 {
		problem += " The same check fails for " + strings.Join(paths[1:], ", ") + "."
	}
	return problem, fmt.Sprintf("%s%s. If this is intended, start the server with `--accept-risk %s`.",
		strings.ToUpper(first.Remedy[:1]), first.Remedy[1:], first.Check)
}

// checkAcceptedRisks validates --accept-risk and --overwrite.
func (c *Config) checkAcceptedRisks() error {
	risks := append(hostcheck.Risks(), noKeeper)
	for _, name := range c.AcceptedRisks {
		if !slices.Contains(risks, name) {
			return process.Usagef("--accept-risk %.40q: choose from %s", name, strings.Join(risks, ", "))
		}
	}
	if err := rawdisk.CheckFingerprints(c.Overwrite...); err != nil {
		return process.Usagef("--overwrite: %w", err)
	}
	return nil
}
