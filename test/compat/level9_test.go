package compat

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/checker"
)

// level9 is the state that a release stores from feature level 9 on, besides checksums and layout
// records, which every volume has.
type level9 struct {
	*populated
	dir      string // holds the backups, their key, the metadata backup and an added disk
	tuned    *volume
	policy   *metapb.Policy
	backups  []string       // ids: a full and an incremental backup of tuned
	contents []*checker.Log // of the backups
}

// populateLevel9 returns nil for an older release.
func (p *populated) populateLevel9(t *testing.T) *level9 {
	if p.level(t) < 9 {
		return nil
	}
	l, n1 := &level9{populated: p, dir: tempDir(t)}, p.servers[0]
	testkit.Check(t, errors.Join(os.Mkdir(l.path("disk"), 0o700), os.WriteFile(l.path("key"), []byte("the key of the release's backups\n"), 0o600)))
	l.releasedCLI(t, "disk", "add", n1.Node, l.path("disk"), "--type", "spare")
	l.releasedCLI(t, "disk", "drain", n1.Node+":"+l.path("disk")) // verify expects replicas on the first disk
	l.releasedCLI(t, "rebalance", "limit", "900MiB/s")

	l.tuned = p.create(t, "tuned", "--iops", "50000", "--throughput", "900MiB/s", "--snapshot-schedule", "366d", "--snapshot-keep", "3")
	for range 2 {
		l.tuned.write(t, n1, p.random, volumeSize)
		out := l.releasedCLI(t, append([]string{"backup", "create", "tuned", "--init", "-o", "json"}, l.target()...)...)
		l.backups, l.contents = append(l.backups, parseBackup(t, out).ID), append(l.contents, l.tuned.log.Cut(false))
	}
	l.releasedCLI(t, "volume", "scrub", "tuned")
	l.policy = l.tuned.state(t).GetVolume().GetPolicy()
	restored := l.tuned.derive(t, "loaded", append([]string{"backup", "restore", l.backups[1], "loaded"}, l.target()...)...)

	unchecked := p.create(t, "unchecked", "--checksums", "false")
	unchecked.write(t, n1, p.random, volumeSize)
	p.all = append(p.all, l.tuned, restored, unchecked, l.reverted(t))
	l.releasedCLI(t, "metadata", "backup", l.path("metadata"))
	return l
}

// reverted returns a volume that the release reverted to a snapshot.
func (l *level9) reverted(t *testing.T) *volume {
	v := l.create(t, "reverted")
	v.write(t, l.servers[0], l.random, 2*groupSize)
	snapshot := v.snapshot(t, "before-revert")
	v.write(t, l.servers[0], l.random, volumeSize)
	l.releasedCLI(t, "detach", v.name)
	return snapshot.derive(t, v.name, "snapshot", "revert", v.name, snapshot.name, "--yes", v.name)
}

func (l *level9) path(name string) string { return filepath.Join(l.dir, name) }

func (l *level9) target() []string {
	return []string{"--target", l.path("backups"), "--key-file", l.path("key")}
}

type backupView struct {
	ID     string `json:"id"`
	Base   string `json:"base"`
	Format int    `json:"format"`
	Read   int64  `json:"read_bytes"`
}

func parseBackup(t *testing.T, out string) (backup backupView) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(out), &backup))
	return backup
}

// check verifies the state in a fully upgraded cluster, and stops the servers.
func (l *level9) check(t *testing.T) {
	if l == nil {
		return
	}
	if got := l.tuned.state(t).GetVolume().GetPolicy(); !proto.Equal(got, l.policy) {
		t.Errorf("the policy of tuned is %v, want %v", got, l.policy)
	}
	if out := l.run(t, "rebalance"); !strings.Contains(out, "900MiB/s") {
		t.Errorf("the rate limit of moves is lost: %s", out)
	}
	disks, err := l.api.ListDisks(bounded(t), &metapb.ListDisksRequest{})
	testkit.Check(t, err)
	if !slices.ContainsFunc(disks.GetDisks(), func(d *metapb.Disk) bool {
		return d.GetPath() == l.path("disk") && d.GetAssignedType() == "spare" && d.GetDrained() && d.GetState() == metapb.Disk_ONLINE
	}) {
		t.Errorf("the added disk is not online, drained and of its type: %v", disks)
	}
	l.checkBackups(t)
	for _, s := range l.servers {
		s.Kill()
	}
	l.run(t, "metadata", "recover", "--data", tempDir(t), "--node", "n1", "--from", l.path("metadata"), "--yes", "n1")
}

// checkBackups adds a backup to the release's series before and after upgrading its repository,
// deletes the first, and restores the rest.
func (l *level9) checkBackups(t *testing.T) {
	l.tuned.write(t, l.servers[0], l.random, groupSize)
	l.tuned.requireSnapshot(t, l.released.snapshotForm(t)) // the base
	added := parseBackup(t, l.run(t, append([]string{"backup", "create", "tuned", "-o", "json"}, l.target()...)...))
	if added.Base != l.backups[1] || added.Read > groupSize {
		t.Errorf("the new backup %+v is not an increment of at most %d bytes on %s", added, groupSize, l.backups[1])
	}
	ids, contents := append(l.backups, added.ID), append(l.contents, l.tuned.log.Cut(false))
	ids, contents = append(ids, l.upgradeRepository(t, added.ID)), append(contents, l.tuned.log.Cut(false))
	l.restoreSeries(t, ids, contents, l.target()...)
}

// restoreSeries verifies the content of each backup, and deletes the first before it reads the rest.
func (c *testCluster) restoreSeries(t *testing.T, ids []string, contents []*checker.Log, target ...string) {
	dir := tempDir(t)
	for i, id := range ids {
		file := filepath.Join(dir, fmt.Sprint("restored-", i))
		c.run(t, append([]string{"backup", "restore", id, "--file", file}, target...)...)
		image, err := os.ReadFile(file)
		testkit.Check(t, err)
		testkit.Check(t, contents[i].Verify(bytes.NewReader(image), volumeSize))
		if i == 0 {
			c.run(t, append([]string{"backup", "delete", id}, target...)...)
		}
	}
}

// upgradeRepository returns the id of the first backup in the new format.
func (l *level9) upgradeRepository(t *testing.T, last string) string {
	command := func(args ...string) []string { return slices.Concat([]string{"backup"}, args, l.target()) }
	verify := func() { // another cluster of the release may share the repository
		_, err := l.cliOf(t, l.released).CLI(bounded(t), command("verify", last)...)
		testkit.Check(t, err)
	}
	verify() // the new binary has kept the format
	l.run(t, command("upgrade")...)
	if l.released.hasLevel12(t) { // it has created the repository in format 2
		verify()
	} else {
		for _, args := range [][]string{command("list"), command("delete", l.backups[1])} {
			l.refused(t, l.released, "use a newer gabion", args...)
		}
	}
	l.tuned.write(t, l.servers[0], l.random, groupSize)
	added := parseBackup(t, l.run(t, command("create", "tuned", "-o", "json")...))
	if added.Format != 2 || added.Base != last || added.Read > groupSize {
		t.Errorf("the backup %+v is not an increment of at most %d bytes on %s", added, groupSize, last)
	}
	return added.ID
}
