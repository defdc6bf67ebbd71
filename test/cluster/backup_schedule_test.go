package cluster_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// scheduled is a cluster that requires TLS, whose volume "v" has both kinds of schedule.
type scheduled struct {
	*racks
	at      *cluster.Server // a server that is not killed
	service metapb.MetadataClient
	dir     string // holds the targets file, the key and the backups
}

const scheduledKey = "a key that only the servers' files hold"

func (c *scheduled) writeTargets(t *testing.T, keyFile string) {
	t.Helper()
	text := fmt.Sprintf("targets:\n  default:\n    url: %s/backups\n    init: true\n    min-age: 0\n    key-file: %s\n", c.dir, keyFile)
	testkit.Check(t, os.WriteFile(filepath.Join(c.dir, "next"), []byte(text), 0o600))
	testkit.Check(t, os.Rename(filepath.Join(c.dir, "next"), filepath.Join(c.dir, "targets.yaml")))
}

func (c *scheduled) volume(t *testing.T, name string) *metapb.Volume {
	t.Helper()
	r, err := c.service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	if err != nil { // during an election
		t.Log(err)
	}
	return r.GetVolume()
}

// awaitBackups waits for n more backups, and returns the id of the last.
func (c *scheduled) awaitBackups(t *testing.T, n int) string {
	t.Helper()
	seen := []string{"", c.volume(t, "v").GetSchedules().GetBackup().GetLast().GetBackupId()}
	testkit.Eventually(t, 3*timeout, "backups succeed", func() bool {
		if id := c.volume(t, "v").GetSchedules().GetBackup().GetLast().GetBackupId(); !slices.Contains(seen, id) {
			seen = append(seen, id)
		}
		return len(seen) == n+2
	})
	return seen[n+1]
}

// snapshots counts the snapshots that one kind of schedule made.
func (c *scheduled) snapshots(t *testing.T, kind metapb.ScheduleKind) (n int) {
	t.Helper()
	r, err := c.service.ListVolumes(t.Context(), &metapb.ListVolumesRequest{Snapshots: true})
	testkit.Check(t, err)
	for _, s := range r.GetVolumes() {
		if s.GetSchedules().GetMadeBy() == kind {
			n++
		}
	}
	return n
}

// leaderMetric relies on only the leader reporting it.
func (c *scheduled) leaderMetric(t *testing.T, name string) (sum float64) {
	t.Helper()
	for _, s := range c.Servers {
		sum += metric(t, s, name, c.uris.VolumeID())
	}
	return sum
}

// startScheduled starts a cluster with the volume v and a backup target.
func startScheduled(t *testing.T, size string, spec rig.Spec) *scheduled {
	c := &scheduled{dir: tempDir(t)}
	testkit.Check(t, os.WriteFile(filepath.Join(c.dir, "key"), []byte(scheduledKey), 0o600))
	c.writeTargets(t, "key")
	// Fault injection permits intervals of seconds.
	spec.Flags = append(spec.Flags, "--backup-targets", filepath.Join(c.dir, "targets.yaml"), "--fault-injection")
	c.racks = startWithVolume(t, size, spec)
	return c
}

func TestScheduledBackups(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startScheduled(t, "16MiB", rig.Spec{TLS: true, Disks: rig.XFS(320 * mib)})
	leader := c.leader(t)
	c.at = c.Servers[(slices.Index(c.Servers, leader)+1)%3]
	c.service = api(t, c.at)
	device, want := c.Follow(t, c.uris), make([]byte, 16*mib)
	write := func(off int64) {
		_, err := device.WriteAt(want[off:][:copy(want[off:], noise(1, off, 2*mib))], off)
		testkit.Check(t, err)
	}

	write(mib)
	cli(t, c.at, "snapshot", "create", "v", "manual")
	cli(t, c.at, "volume", "set", "v", "--snapshot-schedule", "1s", "--snapshot-keep", "2", "--backup-schedule", "1s", "--backup-keep", "2")
	c.awaitBackups(t, 1)
	testkit.Eventually(t, timeout, "a backup is in progress", func() bool { return c.volume(t, "v").GetSchedules().GetBackup().GetRunning() != nil })
	leader.Kill()
	write(9 * mib)
	c.awaitBackups(t, 2) // the first may be the resumed one
	ready(t, leader)

	c.breakAndRepairTarget(t)
	last := c.stopSchedules(t)
	c.restore(t, last, want)
	for _, s := range c.Servers {
		if strings.Contains(s.Log(), scheduledKey) {
			t.Errorf("the log of %s has the key", s.Node)
		}
	}
}

func (c *scheduled) breakAndRepairTarget(t *testing.T) {
	t.Helper()
	c.writeTargets(t, "mislaid")
	testkit.Eventually(t, timeout, "the metrics show the failure", func() bool {
		return c.leaderMetric(t, "gabion_volume_backup_failing") == 1 && c.leaderMetric(t, "gabion_volume_backup_overdue") == 1 &&
			c.leaderMetric(t, "gabion_volume_last_backup_timestamp_seconds") > 0
	})
	status := cli(t, c.at, "status", "--all")
	mentions(t, status, "volume v", "backup is overdue", "backup failed", "mislaid")
	mentions(t, cli(t, c.at, "volume", "show", "v"), "backup schedule 1s", "mislaid", "The last good one began")
	if len(eventsOf(t, c.at, "BackupFailed")) == 0 {
		t.Error("there is no event")
	}
	c.writeTargets(t, "key")
	testkit.Eventually(t, 3*timeout, "the failure ends", func() bool {
		v := c.volume(t, "v") // the metric alone is also 0 during an election
		return v != nil && v.GetSchedules().GetBackup().GetFailure() == nil && c.leaderMetric(t, "gabion_volume_backup_failing") == 0
	})
}

// stopSchedules checks what retention has left, and returns the id of the last backup.
func (c *scheduled) stopSchedules(t *testing.T) (last string) {
	t.Helper()
	cli(t, c.at, "volume", "set", "v", "--snapshot-schedule", "7d", "--backup-schedule", "7d")
	testkit.Eventually(t, timeout, "only the snapshots and backups to keep remain", func() bool {
		s := c.volume(t, "v").GetSchedules()
		last = s.GetBackup().GetLast().GetBackupId()
		return s.GetBackup().GetTiming().GetSchedule() == "7d" && s.GetBackup().GetRunning() == nil && s.GetSnapshot().GetRunning() == nil &&
			c.snapshots(t, metapb.ScheduleKind_SCHEDULE_SNAPSHOT) == 2 && c.snapshots(t, metapb.ScheduleKind_SCHEDULE_BACKUP) == 0 &&
			c.keepsTwoBackups(t, last)
	})
	if c.volume(t, "manual") == nil {
		t.Error("the manual snapshot is gone")
	}
	return last
}

// keepsTwoBackups reports whether the target has exactly two backups, both finished, and one with an id.
func (c *scheduled) keepsTwoBackups(t *testing.T, id string) bool {
	t.Helper()
	list := cli(t, c.at, "backup", "list", "--target", filepath.Join(c.dir, "backups"), "--key-file", filepath.Join(c.dir, "key"), "-o", "json")
	return strings.Count(list, `"state"`) == 2 && strings.Count(list, `"finished"`) == 2 && strings.Contains(list, id)
}

// restore requests restores as the CSI controller does.
func (c *scheduled) restore(t *testing.T, id string, want []byte) {
	t.Helper()
	for name, backup := range map[string]string{"restored": id, "mistyped": "00000000-0000000000000000"} {
		_, err := c.service.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: name, Size: 16 * mib, Load: &metapb.Load{Target: "default", Backup: backup}})
		testkit.Check(t, err)
	}
	testkit.Eventually(t, timeout, "one restore finishes and one fails", func() bool {
		return c.volume(t, "restored").GetLoad().GetFinished() && c.volume(t, "mistyped").GetLoad().GetPermanent()
	})
	uris, err := c.at.Attach(t.Context(), "restored")
	testkit.Check(t, err)
	device, err := client.Follow(t.Context(), c.Targets(uris.Export()), client.Config{RetryTimeout: timeout})
	testkit.Check(t, err)
	defer device.Abort()
	got := make([]byte, len(want))
	if _, err := device.ReadAt(got, 0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the restored volume differs at %d: %v", firstDifference(got, want), err)
	}
}
