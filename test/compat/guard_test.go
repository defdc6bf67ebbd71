package compat

// These tests cover the start guard; see server/storagenode/UPGRADES.md.

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/test/cluster"
)

// The new binary refuses to replace one server of a running old cluster, or to join it. The release
// then starts again from the same files.
func TestRefusalBesideAnOldRelease(t *testing.T) {
	inParallel(t, oldReleases(), func(t *testing.T, released *build) {
		c := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize))
		n1, n2 := c.servers[0], c.servers[1]
		v := c.create(t, "v")
		v.write(t, n1, seeded(t), groupSize)
		requireRefusedUpgrade(t, n1, `node "n3"`) // n1 has no --join, so only its log names the others
		c.waitReady(t)
		c.forceRaftSnapshot(t, n2)
		requireRefusedUpgrade(t, n2, `node "n3"`)
		c.waitReady(t)
		v.verify(t)

		n4, err := cluster.New(cluster.Options{Binary: current.binary.get(t), Dir: tempDir(t), Node: "n4", Join: n1.MetadataAddress()})
		testkit.Check(t, err)
		requireRefusal(t, n4, "the server at "+n1.MetadataAddress())
	})
}

// requireRefusedUpgrade restarts a server from the new binary, and then from its own again.
func requireRefusedUpgrade(t *testing.T, s *cluster.Server, obstacle string) {
	t.Helper()
	testkit.Check(t, s.Stop())
	released := s.Binary
	s.Binary = current.binary.get(t)
	requireRefusal(t, s, obstacle)
	s.Binary = released
	testkit.Check(t, s.Start(t.Context()))
}

// requireRefusal launches a server that must exit with advice, and change no file.
func requireRefusal(t *testing.T, s *cluster.Server, obstacle string) {
	t.Helper()
	before, logged := filesOf(t, s), len(s.Log())
	requireExit(t, s)
	t.Log(s.Log()[logged:])
	for _, words := range []string{obstacle, "upgrade every server to 0.5.0 first", "stop all servers"} {
		if log := strings.ReplaceAll(s.Log()[logged:], `\"`, `"`); !strings.Contains(log, words) {
			t.Errorf("the refusal lacks %q:\n%s", words, log)
		}
	}
	if after := filesOf(t, s); !maps.Equal(after, before) {
		t.Errorf("the files of %s have changed from\n%v to\n%v", s.Node, before, after)
	}
}

func requireExit(t *testing.T, s *cluster.Server) {
	t.Helper()
	testkit.Check(t, s.Launch())
	defer s.Kill()
	if code, err := s.Wait(bounded(t)); err != nil || code == 0 {
		t.Fatalf("%s has the exit code %d, want a failure: %v\n%s", s.Node, code, err, s.Log())
	}
}

// filesOf returns the time and content of each file and directory in a server's --data and disks.
func filesOf(t *testing.T, s *cluster.Server) map[string]string {
	return filesIn(t, append([]string{filepath.Join(s.Dir, "data")}, s.Disks...))
}

func filesIn(t *testing.T, roots []string) map[string]string {
	files := map[string]string{}
	for _, root := range roots {
		testkit.Check(t, filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if os.IsNotExist(err) {
				return nil
			}
			testkit.Check(t, err)
			files[path] = testkit.Must(entry.Info()).ModTime().String()
			if entry.Type().IsRegular() {
				files[path] += fmt.Sprintf(" %x", sha256.Sum256(testkit.Must(os.ReadFile(path))))
			}
			return nil
		}))
	}
	return files
}

// A server that is absent from a full stop holds the feature level only at the oldest supported one.
// If the server returns with its old binary, it exits, and can still be upgraded.
func TestFullStopWithoutOneNode(t *testing.T) {
	inParallel(t, oldReleases(), func(t *testing.T, released *build) {
		c, random := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize)), seeded(t)
		n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
		v := c.create(t, "v")
		v.write(t, n3, random, 2*groupSize)
		v.waitInSync(t)
		stopAll(t, c.servers)

		c.startCurrent(t, n1, n2)
		c.waitLevel(t, metadata.OldestLevel)
		v.verifyAt(t, n1)
		v.write(t, n2, random, volumeSize)
		snapshot := v.snapshot(t, "logged")
		v.requireSnapshot(t, loggedImage)

		requireExit(t, n3)
		v.write(t, n1, random, volumeSize)
		c.startCurrent(t, n3)
		c.waitCurrentLevel(t)
		c.waitReady(t)
		v.verify(t)
		snapshot.verify(t)
	})
}

// Servers of the newest release upgrade one at a time, although a dead node keeps their cluster at a
// lower level.
func TestRollingUpgradeBesideADeadOldNode(t *testing.T) {
	newest.binary.get(t)
	inParallel(t, []*build{level11Release(t)}, func(t *testing.T, released *build) {
		c, random := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize)), seeded(t)
		survivors := c.servers[:2]
		v := c.create(t, "v")
		v.write(t, survivors[0], random, 2*groupSize)
		stopAll(t, c.servers)
		startNewest(t, survivors...)
		if level := c.level(t); level != 11 {
			t.Fatalf("the feature level is %d", level)
		}
		for _, s := range survivors {
			testkit.Check(t, s.Stop())
			c.startCurrent(t, s)
			v.write(t, s, random, volumeSize)
			waitForNodes(t, survivors)
		}
		c.waitLevel(t, metadata.OldestLevel)
		v.verifyAt(t, survivors[0])
	})
}

// A dead node of 0.2.0 keeps a cluster of the newest release at level 9. The new binary refuses to
// follow its leader, until that node is upgraded. The stale state in its own log then does not matter.
func TestRefusalBelowLevel10(t *testing.T) {
	newest.binary.get(t)
	level9Release := lastWithout(t, func(b *build, t *testing.T) bool { return !b.lacks(t, "standby create") })
	inParallel(t, []*build{level9Release}, func(t *testing.T, released *build) {
		c, random := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize)), seeded(t)
		n1, n2 := c.servers[0], c.servers[1]
		v := c.create(t, "v")
		v.write(t, n1, random, 2*groupSize)
		n4, err := cluster.Start(t.Context(), cluster.Options{Binary: n1.Binary, Dir: tempDir(t), Node: "n4", Join: n1.MetadataAddress()})
		testkit.Check(t, err)
		t.Cleanup(n4.Kill)
		stopAll(t, append([]*cluster.Server{n4}, c.servers...))
		startNewest(t, c.servers...)

		refused := func() {
			t.Helper()
			testkit.Check(t, n2.Stop())
			v.write(t, n1, random, volumeSize) // the others have a leader, and a longer log
			n2.Binary = current.binary.get(t)
			before := filesIn(t, n2.Disks)
			requireExit(t, n2)
			if words := `node "n4" last ran a release of level 9`; !strings.Contains(n2.Log(), words) {
				t.Fatalf("the refusal lacks %q:\n%s", words, n2.Log())
			}
			if !maps.Equal(filesIn(t, n2.Disks), before) {
				t.Error("the disk of n2 has changed")
			}
		}
		refused()
		startNewest(t, n2)
		refused()

		startNewest(t, n4)
		c.startCurrent(t, n2)
		waitForNodes(t, c.servers)
		v.verify(t)
	})
}

// startNewest starts stopped servers from the newest release.
func startNewest(t *testing.T, servers ...*cluster.Server) {
	t.Helper()
	for _, s := range servers {
		s.Binary = newest.binary.get(t)
		testkit.Check(t, s.Launch())
	}
	for _, s := range servers {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
}
