package cluster_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// awaitListed waits for a finished backup that matches, and returns the newest.
func (c *scheduled) awaitListed(t *testing.T, matches func(b backup.Backup, whole bool) bool) (found backup.Backup) {
	t.Helper()
	testkit.Succeeds(t, 2*time.Minute, func() error {
		var list []backup.Backup
		out := cli(t, c.at, "backup", "list", "--target", "default", "-o", "json")
		testkit.Check(t, json.Unmarshal([]byte(out), &list))
		groups := backup.GroupsIn(list)
		for _, found = range slices.Backward(list) {
			if found.State == backup.Finished && matches(found, !groups.Partial(found)) {
				return nil
			}
		}
		return fmt.Errorf("no backup matches in %s", out)
	})
	return found
}

// The volume v has three replicas, and the other volume of its group only one, whose server dies.
func TestGroupOutlivesAnUnavailableVolume(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startScheduled(t, "4MiB", rig.Spec{Disks: rig.XFS(320 * mib)})
	c.at, c.service = c.Servers[0], api(t, c.Servers[0])
	victim, cache := c.Servers[2], volume(t, c.at, "cache", "4MiB", "--access", "rack", "--rack", "r3")
	written, stop := countInOrder(t, c.Follow(t, c.uris), c.Follow(t, cache))
	stop()
	c.AwaitVoters(t)
	for _, name := range []string{"v", "cache"} {
		cli(t, c.at, "volume", "set", name, "--schedule-group", "shop", "--backup-schedule", "3s", "--backup-keep", "1", "--snapshot-schedule", "3s", "--snapshot-keep", "100")
	}
	wholeSince := func(since time.Time, size int) backup.Backup {
		t.Helper()
		return c.awaitListed(t, func(b backup.Backup, whole bool) bool { return whole && b.GroupSize == size && b.TakenAt.After(since) })
	}
	c.awaitBackups(t, 1)
	wholeSince(time.Time{}, 2)

	victim.Kill()
	killed, isPartial := time.Now(), func(b backup.Backup, whole bool) bool { return !whole && b.GroupOmitted == 1 }
	c.awaitListed(t, isPartial)
	t.Logf("the first partial backup was listed %v after the kill", time.Since(killed))
	c.awaitBackups(t, 3)
	testkit.Succeeds(t, 3*timeout, func() error { // any snapshot prevents it for a moment
		_, err := c.at.CLI(t.Context(), "volume", "resize", "v", "--size", "8MiB")
		return err
	})
	mentions(t, cli(t, c.at, "backup", "list", "--target", "default"), "-partial")
	cli(t, c.at, "volume", "set", "v", "--backup-keep", "100")
	mentions(t, cliRefuses(t, c.at, 1, "backup", "restore", c.awaitListed(t, isPartial).ID, "--group", "--prefix", "half-", "--target", "default"), "only 1 of the 2 volumes")
	cli(t, c.at, "backup", "restore", wholeSince(time.Time{}, 2).ID, "--group", "--prefix", "whole-", "--default-policy", "--replicas", "2", "--target", "default")
	if got := counterIn(t, c.at, "whole-cache"); got != written.Load() || counterIn(t, c.at, "whole-v") != got {
		t.Errorf("the last whole group has %d, want %d in both volumes", got, written.Load())
	}
	var partial string
	testkit.Eventually(t, 3*timeout, "the snapshots continue", func() bool {
		var groups []view.Group
		testkit.Check(t, json.Unmarshal([]byte(cli(t, c.at, "snapshot", "group", "list", "-o", "json")), &groups))
		return slices.ContainsFunc(groups, func(g view.Group) bool {
			partial = g.Name
			return strings.HasPrefix(g.Name, "shop-snapshot") && !g.Pending && len(g.Omitted) > 0
		})
	})
	mentions(t, cliRefuses(t, c.at, 1, "snapshot", "group", "restore", partial, "--prefix", "half-"), "is partial", "lacks cache")

	ready(t, victim)
	wholeSince(time.Now(), 2)
	c.whole(t)

	victim.Kill()
	c.awaitBackups(t, 2)
	next := adviceOf(t, c.at, "SnapshotFailed", "--schedule-group none")
	status, _ := c.at.CLI(t.Context(), "status")
	t.Log(status)
	mentions(t, status, "cache", `schedule group "shop"`)
	asAdvised(t, c.at, next, "volume set")
	wholeSince(time.Now(), 1)
}
