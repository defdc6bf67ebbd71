package storagenode

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/hostcheck"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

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
