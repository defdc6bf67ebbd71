package cluster_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
	"github.com/gabion-storage/gabion/test/cluster"
)

// changedVolume is a server whose volume "db" has changed, lost and gained chunks, and has grown,
// since its backup. The servers' target "offsite" is the vault.
type changedVolume struct {
	*cluster.Server
	vault
	dir, backupID    string
	backedUp, latest []byte
}

func newChangedVolume(t *testing.T, flags ...string) *changedVolume {
	c := new(changedVolume)
	c.vault, c.dir = directoryVault(t)
	c.Server = standbyServer(t, c.dir, flags...)
	cli(t, c.Server, "volume", "create", "db", "--size", "6MiB")
	c.backedUp = append(changeSource(t, c.Server, 1, [2]int64{0, 6 * mib}, [2]int64{}), make([]byte, 2*mib)...)
	c.backupID = c.create(t, c.Server, "db").ID
	cli(t, c.Server, "volume", "resize", "db", "--size", "8MiB")
	c.latest = changeSource(t, c.Server, 2, [2]int64{3 * mib, 7 * mib}, [2]int64{mib / 2, 2 * mib})
	return c
}

func (c *changedVolume) state(t *testing.T) *metapb.Volume {
	r, err := api(t, c.Server).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "db"}})
	testkit.Check(t, err)
	return r.GetVolume()
}

// revertAsAdvised runs the revert that a text suggests.
func (c *changedVolume) revertAsAdvised(t *testing.T, text string) {
	cli(t, c.Server, append(advice.Find(text, "snapshot revert"), "--yes", "db")...)
}

func TestRestoreInPlaceKilledAtEveryStep(t *testing.T) {
	c := newChangedVolume(t)
	repo, err := backup.Open(t.Context(), backup.Target{URL: c.dir})
	testkit.Check(t, err)
	b, deaths := testkit.Must(transfer.Restorable(t.Context(), repo, c.backupID)), map[string]int{}
	for n := 1; deaths[""] == 0 && !t.Failed(); n++ {
		for _, resumes := range []bool{false, true} {
			t.Run(fmt.Sprintf("step %d, resumed %t", n, resumes), func(t *testing.T) {
				m, notices := newMortal(t, c.Server, n), ""
				m.Notice = func(text string) { notices += text + "\n" }
				before, options := c.state(t), transfer.OverwriteOptions{Progress: func(backup.Progress) error { return nil }}
				if _, err := m.Overwrite(m.ctx, repo, b, before, options); (err != nil) != (m.death() != "") {
					t.Fatalf("the restore died at %q, and returned %v", m.death(), err)
				}
				deaths[m.death()]++
				v := c.state(t)
				kept := v.GetOverwrite().GetSnapshotName()
				if kept == before.GetOverwrite().GetSnapshotName() { // it died in its check
					sameBytes(t, "the unchanged volume", bytesOf(t, c.Server, "db"), c.latest)
					return
				}
				if v.Loading() {
					mentions(t, cliRefuses(t, c.Server, 1, "attach", "db"), "incomplete")
				}
				if v.Loading() && !resumes {
					c.revertAsAdvised(t, []string{notices, cli(t, c.Server, "volume", "show", "db")}[n%2])
				} else {
					if v.Loading() {
						mentions(t, cli(t, c.Server, c.command("restore", c.backupID, "db", "--in-place")...), kept)
					}
					sameBytes(t, "the restored volume", bytesOf(t, c.Server, "db"), c.backedUp)
					cli(t, c.Server, "snapshot", "revert", "db", kept, "--yes", "db")
				}
				sameBytes(t, "the reverted volume", bytesOf(t, c.Server, "db"), c.latest)
				cli(t, c.Server, "snapshot", "delete", kept, "--if-exists")
			})
		}
	}
	if deaths["NBD"] < 2*10 || deaths["BEGIN"] == 0 || deaths["FINISH"] == 0 {
		t.Errorf("the restores died only at %v", deaths)
	}
}

func TestRestoreInPlaceOutlivesItsCommandAndItsServer(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newChangedVolume(t, "--backup-rate", "1MiB/s")
	killWhen(t, c.Server, []string{"backup", "restore", c.backupID, "db", "--in-place", "--target", "offsite"}, partlyLoaded(t, c.Server, "db"))
	c.Kill()
	ready(t, c.Server)
	testkit.Eventually(t, 3*timeout, "the cluster finishes the restore", func() bool { return !c.state(t).Loading() })
	sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.backedUp)
	sameBytes(t, "the snapshot", bytesOf(t, c.Server, c.state(t).GetOverwrite().GetSnapshotName(), "--read-only"), c.latest)

	// The next backup is incremental, and must include what the restore has written.
	cli(t, c.Server, c.command("restore", c.create(t, c.Server, "db").ID, "copy")...)
	sameBytes(t, "the next backup", bytesOf(t, c.Server, "copy"), c.backedUp)
}

func TestRestoreInPlaceThatFailsKeepsTheOldContent(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newChangedVolume(t)
	restore := func(name string, flags ...string) []string {
		return append([]string{"backup", "restore", c.backupID, name, "--target"}, flags...)
	}
	mentions(t, cliRefuses(t, c.Server, 1, restore("db", c.dir)...), "--in-place")
	mentions(t, cliRefuses(t, c.Server, 2, restore("db", c.dir, "--in-place", "--replicas", "1")...), "omit")
	cli(t, c.Server, "volume", "create", "small", "--size", "4MiB")
	mentions(t, cliRefuses(t, c.Server, 1, restore("small", c.dir, "--in-place", "--yes", c.backupID)...), "at least")
	cli(t, c.Server, "attach", "db")
	mentions(t, cliRefuses(t, c.Server, 1, restore("db", c.dir, "--in-place")...), "detach it first")
	cli(t, c.Server, "detach", "db")
	if names := snapshotNames(t, c.Server, "db"); strings.Contains(fmt.Sprint(names), "before-restore") {
		t.Errorf("the refused restores left the snapshots %v", names)
	}

	// The damaged chunk is downloaded only if the volume differs there.
	cli(t, c.Server, restore("db", "offsite", "--in-place")...)
	testkit.Check(t, os.Truncate(largestFile(t, c.dir), 100))
	cli(t, c.Server, restore("db", c.dir, "--in-place")...)
	old := changeSource(t, c.Server, 3, [2]int64{0, 8 * mib}, [2]int64{})
	for _, target := range []string{c.dir, "offsite"} {
		mentions(t, cliRefuses(t, c.Server, 1, restore("db", target, "--in-place")...), "rolled back", c.backupID)
		sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), old)
	}
}
