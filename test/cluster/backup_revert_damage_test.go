package cluster_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The files of a chain.
const chainManifests, chainIndexes, chainLogs = "manifest.?", "[0-9]*.[ab]", "*.log"

// changedSinceMonday creates the volume "db", whose first MiB is overwritten after snapshot "monday".
func changedSinceMonday(t *testing.T, s *cluster.Server, replicas string) (monday, latest []byte) {
	cli(t, s, "volume", "create", "db", "--size", "2MiB", "--replicas", replicas)
	monday = changeSource(t, s, 1, [2]int64{0, 2 * mib}, [2]int64{})
	cli(t, s, "snapshot", "create", "db", "monday")
	latest = changeSource(t, s, 2, [2]int64{0, mib}, [2]int64{})
	cli(t, s, "snapshot", "create", "db", "tuesday")
	return monday, latest
}

func scramble(path string) error {
	return os.WriteFile(path, noise(9, 0, int(testkit.Must(os.Stat(path)).Size())), 0o600)
}

// damageChain damages the matching files of a server's only chain, while the server is stopped.
func damageChain(t *testing.T, s *cluster.Server, pattern string, damage func(path string) error) {
	testkit.Check(t, s.Stop())
	paths := testkit.Must(filepath.Glob(filepath.Join(s.Disks[0], "snapshots", "*", pattern)))
	if len(paths) == 0 {
		t.Fatalf("no file matches %s", pattern)
	}
	for _, path := range paths {
		testkit.Check(t, damage(path))
	}
	ready(t, s)
}

func revertToMonday() []string { return []string{"snapshot", "revert", "db", "monday", "--yes", "db"} }

func TestRevertRefusesADamagedSnapshot(t *testing.T) {
	for name, c := range map[string]struct {
		files  string
		damage func(string) error
		opens  bool
	}{
		"manifests":   {chainManifests, scramble, false},
		"indexes":     {chainIndexes, scramble, true},
		"missing log": {chainLogs, os.Remove, true},
	} {
		t.Run(name, func(t *testing.T) {
			s := start(t)
			monday, latest := changedSinceMonday(t, s, "1")
			damageChain(t, s, c.files, c.damage)
			refusal := cliRefuses(t, s, 1, append(revertToMonday(), "--timeout", "20s")...)
			t.Log(refusal)
			mentions(t, refusal, "was not reverted")
			sameBytes(t, "the volume", bytesOf(t, s, "db"), latest)
			if !c.opens {
				mentions(t, refusal, "cannot be opened")
				return
			}
			cliRefuses(t, s, 1, advice.Find(refusal, "volume scrub")...) // no other replica can help
			mentions(t, cliRefuses(t, s, 1, revertToMonday()...), "on record")
			create := advice.Find(refusal, "volume create")
			create[slices.Index(create, "NAME")] = "rest"
			cli(t, s, create...)
			if c.files == chainLogs { // a lost index does not tell which blocks are unchanged
				useVolume(t, s, "rest", func(c *client.Client) {
					got := make([]byte, mib)
					testkit.Must(c.ReadAt(got, mib))
					sameBytes(t, "the intact part", got, monday[mib:])
				})
			}
		})
	}
}

// Nothing reads or scrubs the volume between the revert and the repair.
func TestRevertRepairsTheReplicaWithADamagedSnapshot(t *testing.T) {
	for name, files := range map[string]string{"manifests": chainManifests, "indexes": chainIndexes, "log": chainLogs} {
		t.Run(name, func(t *testing.T) {
			c := rig.Start(t, rig.Spec{})
			c.AwaitVoters(t)
			n1, n3 := c.Servers[0], c.Servers[2]
			monday, _ := changedSinceMonday(t, n1, "3")
			damageChain(t, n3, files, scramble)
			cli(t, n1, revertToMonday()...)
			id := (&changedVolume{Server: n1}).state(t).GetId()
			for _, s := range c.Servers {
				testkit.Eventually(t, 30*time.Second, s.Node+" has the snapshot's content", func() bool {
					got, _ := os.ReadFile(filepath.Join(s.Disks[0], "volumes", id, "head.img"))
					return firstDifference(got, monday) < 0
				})
			}
			sameBytes(t, "the volume", bytesOf(t, n1, "db"), monday)
		})
	}
}
