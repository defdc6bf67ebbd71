package cluster_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// shownStandby holds the fields of `volume show -o json` that the tests of standbys use.
type shownStandby struct {
	ID               string `json:"id"`
	AllocatedExtents int64  `json:"born_extents"`
	Primary          struct{ Node string }
	Members          []struct{ State string }
	Standby          struct {
		State, Backup, Snapshot, Applying, Failure string
	}
}

// awaitStandby waits until a standby is in some state, and returns that.
func awaitStandby(t *testing.T, s *cluster.Server, name, what string, reached func(shownStandby) bool) (v shownStandby) {
	t.Helper()
	testkit.Eventually(t, 3*timeout, "standby "+name+" "+what, func() bool {
		v = shownStandby{}
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "show", name, "-o", "json")), &v))
		return reached(v)
	})
	return v
}

// standbyFlags are those of a server whose target "offsite" is a directory.
func standbyFlags(t *testing.T, backups string, flags ...string) []string {
	t.Helper()
	file := filepath.Join(tempDir(t), "targets.yaml")
	testkit.Check(t, os.WriteFile(file, fmt.Appendf(nil, "targets:\n  offsite: {url: %s}\n", backups), 0o600))
	return append(flags, "--extent-size", "4MiB", "--default-replicas", "1", "--backup-targets", file)
}

func standbyServer(t *testing.T, backups string, flags ...string) *cluster.Server {
	t.Helper()
	flags = standbyFlags(t, backups, flags...)
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "ext4", 1024*mib)}, Flags: flags})
	ready(t, s)
	return s
}

// changeSource writes noise to a range of the volume "db", and discards another.
func changeSource(t *testing.T, s *cluster.Server, seed uint64, written, discarded [2]int64) []byte {
	t.Helper()
	useVolume(t, s, "db", func(c *client.Client) {
		_, err := c.WriteAt(noise(seed, 0, int(written[1]-written[0])), written[0])
		testkit.Check(t, err)
		testkit.Check(t, c.Trim(discarded[0], discarded[1]-discarded[0]))
		testkit.Check(t, c.Flush())
	})
	return bytesOf(t, s, "db")
}

// twoSites is a cluster with the volume "db", and another that follows its backups slowly.
type twoSites struct {
	source, site *cluster.Server
	vault
	dir     string
	applied savedBackup
	content []byte // of that backup
}

func TestStandby(t *testing.T) {
	t.Parallel() // it mostly waits
	c := &twoSites{source: reflinkServer(t, 512*mib)}
	c.vault, c.dir = directoryVault(t)
	c.site = standbyServer(t, c.dir, "--backup-rate", "1MiB/s")
	inOrder(t, []step{
		{"the source must be one volume with a backup", c.refusesBadSources},
		{"a damaged backup is not applied", c.waitsForRepair},
		{"users cannot change a standby", c.refusesUsers},
		{"it follows a revert, and outlasts the deletion of its backup", c.follows},
		{"killed in a round, it promotes without the target", c.promotesAfterKill},
	})
}

func createStandby(name, source string, flags ...string) []string {
	return append([]string{"standby", "create", name, "--source", source, "--target", "offsite"}, flags...)
}

func (c *twoSites) awaitApplied(t *testing.T) shownStandby {
	t.Helper()
	return awaitStandby(t, c.site, "copy", "applies the backup", func(v shownStandby) bool { return v.Standby.Backup == c.applied.ID })
}

func (c *twoSites) refusesBadSources(t *testing.T) {
	cli(t, c.source, "volume", "create", "twice", "--size", "4MiB")
	c.create(t, c.source, "twice")
	cli(t, c.source, "volume", "delete", "twice")
	cli(t, c.source, "volume", "create", "twice", "--size", "4MiB")
	c.create(t, c.source, "twice")
	mentions(t, cliRefuses(t, c.site, 1, createStandby("copy", "twice")...), "2 volumes", "give the id")
	mentions(t, cliRefuses(t, c.site, 1, createStandby("copy", "db")...), "no finished backup")
	mentions(t, cliRefuses(t, c.site, 2, "standby", "create", "copy", "--source", "db", "--target", c.dir), "--backup-targets")
}

func (c *twoSites) waitsForRepair(t *testing.T) {
	cli(t, c.source, "volume", "create", "db", "--size", "8MiB")
	changeSource(t, c.source, 1, [2]int64{4 * mib, 5 * mib}, [2]int64{})
	cli(t, c.source, "snapshot", "create", "db", "early")
	c.content = changeSource(t, c.source, 2, [2]int64{0, 2 * mib}, [2]int64{})
	c.applied = c.create(t, c.source, "db")
	chunk := largestFile(t, c.dir)
	testkit.Check(t, os.Rename(chunk, chunk+".away"))
	cli(t, c.site, createStandby("copy", "db", "--interval", "1s")...)
	v := awaitStandby(t, c.site, "copy", "fails", func(v shownStandby) bool { return v.Standby.Failure != "" })
	mentions(t, cli(t, c.site, "standby", "list"), "failing", "is missing")
	mentions(t, cliRefuses(t, c.site, 1, "standby", "promote", "copy"), "has not applied a whole backup")
	if metric(t, c.site, "gabion_volume_standby_failing", v.ID) != 1 {
		t.Error("the metric does not report the failure")
	}
	testkit.Check(t, os.Rename(chunk+".away", chunk))
	sameBytes(t, "the snapshot", bytesOf(t, c.site, c.awaitApplied(t).Standby.Snapshot, "--read-only"), c.content)
	if metric(t, c.site, "gabion_volume_standby_failing", v.ID) != 0 || metric(t, c.site, "gabion_volume_standby_lag_seconds", v.ID) <= 0 {
		t.Error("the metrics report a failure, or no lag")
	}
}

func (c *twoSites) refusesUsers(t *testing.T) {
	snapshot := c.awaitApplied(t).Standby.Snapshot
	for _, args := range [][]string{
		{"attach", "copy"}, {"volume", "resize", "copy", "--size", "16MiB"}, {"snapshot", "create", "copy", "mine"}, {"snapshot", "delete", snapshot},
	} {
		mentions(t, cliRefuses(t, c.site, 1, args...), "standby", "promote")
	}
	cli(t, c.site, createStandby("copy", "db", "--interval", "1s")...)
}

func (c *twoSites) follows(t *testing.T) {
	cli(t, c.source, c.command("delete", c.applied.ID)...)
	cli(t, c.source, "snapshot", "revert", "db", "early", "--yes", "db")
	c.content = changeSource(t, c.source, 3, [2]int64{6 * mib, 6*mib + 4096}, [2]int64{})
	c.applied = c.create(t, c.source, "db")
	snapshot := c.awaitApplied(t).Standby.Snapshot
	sameBytes(t, "the snapshot", bytesOf(t, c.site, snapshot, "--read-only"), c.content)
	if names := snapshotNames(t, c.site, "copy"); len(names) != 1 {
		t.Errorf("the standby has the snapshots %v", names)
	}
	mentions(t, cli(t, c.site, "volume", "show", "copy"), "following", c.applied.ID, snapshot, "lag")
}

func (c *twoSites) promotesAfterKill(t *testing.T) {
	before := c.awaitApplied(t).AllocatedExtents
	cli(t, c.source, "volume", "resize", "db", "--size", "128MiB")
	changeSource(t, c.source, 4, [2]int64{60 * mib, 128 * mib}, [2]int64{4 * mib, 5 * mib})
	next := c.create(t, c.source, "db")
	awaitStandby(t, c.site, "copy", "writes", func(v shownStandby) bool { return v.Standby.Applying == next.ID && v.AllocatedExtents > before })
	c.site.Kill()
	c.source.Kill()
	testkit.Check(t, os.RemoveAll(c.dir))
	ready(t, c.site)
	refusal := cliRefuses(t, c.site, 1, "standby", "promote", "copy")
	mentions(t, asAdvised(t, c.site, refusal, "standby promote"), "is ready", c.applied.ID)
	sameBytes(t, "the promoted volume", bytesOf(t, c.site, "copy"), c.content)

	useVolume(t, c.site, "copy", func(d *client.Client) {
		testkit.Check(t, d.WriteDurable(c.content[:copy(c.content, noise(5, 0, mib))], 0))
	})
	mentions(t, cli(t, c.site, "standby", "promote", "copy"), "already promoted")
	sameBytes(t, "the volume that was promoted twice", bytesOf(t, c.site, "copy"), c.content)
}

// The killed server keeps a larger image with a part of the second backup, which must not return.
func TestStandbyPromotesWithoutItsPrimary(t *testing.T) {
	t.Parallel() // it mostly waits
	backups, dir := directoryVault(t)
	r := startWithVolume(t, "4MiB", rig.Spec{
		Disks: rig.XFS(512 * mib),
		Flags: standbyFlags(t, dir, "--backup-rate", "1MiB/s"),
	})
	at := r.Servers[0]
	cli(t, at, "volume", "create", "db", "--size", "8MiB")
	want := changeSource(t, at, 1, [2]int64{0, mib}, [2]int64{})
	first := backups.create(t, at, "db")
	cli(t, at, createStandby("copy", "db", "--interval", "1s", "--replicas", "3")...)
	before := awaitStandby(t, at, "copy", "applies the backup", func(v shownStandby) bool { return v.Standby.Backup == first.ID })

	cli(t, at, "volume", "resize", "db", "--size", "128MiB")
	changeSource(t, at, 2, [2]int64{60 * mib, 128 * mib}, [2]int64{0, mib})
	backups.create(t, at, "db")
	v := awaitStandby(t, at, "copy", "writes", func(v shownStandby) bool { return v.AllocatedExtents > before.AllocatedExtents })
	i := slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return s.Node == v.Primary.Node })
	victim, at := r.Servers[i], r.Servers[(i+1)%3]
	victim.Kill()
	mentions(t, cli(t, at, "standby", "promote", "copy", "--allow-stale"), first.ID)
	sameBytes(t, "the promoted volume", bytesOf(t, at, "copy"), want)

	ready(t, victim)
	awaitStandby(t, at, "copy", "is in sync", func(v shownStandby) bool {
		return !slices.ContainsFunc(v.Members, func(m struct{ State string }) bool { return m.State != "in" })
	})
	cli(t, at, "volume", "move", "copy", "--to", victim.Node)
	sameBytes(t, "the returned replica", bytesOf(t, victim, "copy"), want)
}
