package cluster_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// outputWith repeats a command until its output has some words, and returns that.
func outputWith(t *testing.T, s *cluster.Server, words string, args ...string) (out string) {
	t.Helper()
	testkit.Succeeds(t, time.Minute, func() error {
		if out = cli(t, s, args...); !strings.Contains(out, words) {
			return fmt.Errorf("no %q in:\n%s", words, out)
		}
		return nil
	})
	return out
}

func TestAdviceForStoppedStandbys(t *testing.T) {
	t.Parallel()
	backups, dir := directoryVault(t)
	s := rig.New(rig.Spec{Disks: rig.XFS(rig.SmallestXFS), Flags: standbyFlags(t, dir)}).Add(t)
	content, names := noise(1, 0, mib), []string{"interrupted", "refused", "suspended"}
	cli(t, s, "volume", "import", "db", imageFile(t, content))
	saved := backups.create(t, s, "db")
	for _, name := range names {
		cli(t, s, createStandby(name, "db", "--interval", "1s", "--backup-policy", "none")...)
	}
	for _, name := range names {
		awaitStandby(t, s, name, "applies the backup", func(v shownStandby) bool { return v.Standby.Backup == saved.ID })
	}

	// This is the first call of a promotion.
	stop := &metapb.UpdateLoadRequest{VolumeId: show(t, s, "interrupted").ID, Step: metapb.UpdateLoadRequest_STOP}
	testkit.Must(api(t, s).UpdateLoad(t.Context(), stop))
	asAdvised(t, s, adviceOf(t, s, "Loading", "Repeat"), "standby promote")
	awaitHealth(t, s)

	recoverMetadata(t, s)
	outputWith(t, s, "all volumes are open", "recovery", "status")
	asAdvised(t, s, cliRefuses(t, s, 1, "standby", "promote", "refused"), "volume release")
	asAdvised(t, s, adviceOf(t, s, "Loading", "clone the snapshot"), "volume release")
	awaitHealth(t, s)
	for _, name := range names {
		sameBytes(t, name, bytesOf(t, s, name), content)
	}
}

func TestAdviceForWhatAMetadataBackupMissed(t *testing.T) {
	t.Parallel()
	s, content := reflinkServer(t, rig.SmallestXFS), noise(1, 0, mib)
	backup, rescued := filepath.Join(tempDir(t), "metadata"), filepath.Join(tempDir(t), "image")
	directory := func(name string) string { return filepath.Join(s.Disks[0], "volumes", show(t, s, name).ID) }
	cli(t, s, "volume", "import", "db", imageFile(t, content))
	cli(t, s, "snapshot", "create", "db", "deleted")
	saveMetadata(t, s, backup)
	cli(t, s, "volume", "import", "stray", imageFile(t, content))
	deleted, stray := directory("deleted"), directory("stray")
	cli(t, s, "snapshot", "delete", "deleted")
	testkit.Eventually(t, time.Minute, "the snapshot has left the disk", func() bool {
		_, err := os.Stat(deleted)
		return os.IsNotExist(err)
	})
	wipeData(t, s)
	testkit.Check(t, os.Remove(filepath.Join(stray, "head.lay")))
	recoverMetadata(t, s, "--from", backup, "--node", s.Node)

	asAdvised(t, s, outputWith(t, s, "still not found", "recovery", "status"), "snapshot delete")
	status := outputWith(t, s, "stop the servers of those disks", "recovery", "status")
	testkit.Check(t, s.Stop())
	// Without a layout record, nothing proves that the replica is the newest.
	assemble := advice.Complete(advice.Find(status, "rescue assemble"), "FILE="+rescued, "DISK...="+s.Disks[0])
	mentions(t, cliRefuses(t, s, 1, assemble...), "unproven")
	sameBytes(t, "the rescued image", bytesOfFile(t, rescued+".incomplete"), content)
	mentions(t, status, "move volumes/"+filepath.Base(stray)+" off")
	system(t, "mv", stray, tempDir(t))
	ready(t, s)
	awaitHealth(t, s)
}

func TestAdviceForAnOlderCopyOfTheOnlyVoter(t *testing.T) {
	t.Parallel()
	c := rig.Start(t, rig.Spec{Servers: 2, Flags: []string{"--default-replicas", "1"}})
	n1, n2, older := c.Servers[0], c.Servers[1], filepath.Join(tempDir(t), "data")
	testkit.Check(t, n1.Stop())
	system(t, "cp", "-a", dataDirOf(n1), older)
	ready(t, n1)
	content := noise(1, 0, mib)
	cli(t, n1, "volume", "import", "db", imageFile(t, content), "--replicas", "2")
	wipeData(t, n1)
	system(t, "cp", "-aT", older, dataDirOf(n1))
	testkit.Check(t, n1.Launch())
	testkit.Eventually(t, time.Minute, "n1 waits for a leader", func() bool { return strings.Contains(n1.Log(), "--data is an older copy") })

	n1.Kill()
	n2.Kill()
	asAdvised(t, n2, n1.Log(), "metadata recover --data DIR", "DIR="+dataDirOf(n2), "--yes", "n2")
	ready(t, n2)
	moveRaftAway(t, n1)
	rejoinEpoch(t, n1, n2)
	awaitHealth(t, n2)
	sameBytes(t, "the volume", bytesOf(t, n2, "db"), content)
}
