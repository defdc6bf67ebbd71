package compat

// This file writes the archives of test/stored.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/stored"
)

const (
	storedSize     = 2 * groupSize
	maxArchiveSize = 200 << 10
)

// TestStoreReleases writes the archives that are missing. If the newest release has one, the test
// makes another and discards it, so that this code still works at the next release.
func TestStoreReleases(t *testing.T) {
	mounttest.Need(t)
	t.Parallel()
	for _, released := range releases {
		path := current.tree.Path("test/stored/" + stored.Archive(released.name))
		_, missing := os.Stat(path)
		if missing == nil && released != newest {
			continue
		}
		t.Run(released.name, func(t *testing.T) {
			if t.Parallel(); !stored.Isolate(t) {
				return
			}
			archive := store(t, released)
			if len(archive) > maxArchiveSize {
				t.Fatalf("the archive has %d bytes, want at most %d", len(archive), maxArchiveSize)
			}
			if missing != nil {
				testkit.Check(t, os.WriteFile(path, archive, 0o644))
			}
		})
	}
}

// storing is a released cluster, with the content that each of its volumes and snapshots must have.
type storing struct {
	*testCluster
	random  *rand.Rand
	content map[string][]byte
	writes  int
}

// store returns the archive of a cluster in which n3 has missed writes, n2 was stopped, and n1 was
// killed.
func store(t *testing.T, released *build) []byte {
	useOtherBoot(t)
	spec := stored.Spec(released.binary.get(t))
	spec.BootstrapFlags = []string{"--extent-size", fmt.Sprint(extentSize)}
	if released.hasLevel11(t) {
		spec.BootstrapFlags = append(spec.BootstrapFlags, "--initial-delete-retention", deleteRetention.String())
	}
	s := &storing{testCluster: newClusterOf(t, released, spec), random: rand.New(rand.NewPCG(1, 2)), content: map[string][]byte{}}
	n1, n2, n3 := s.servers[0], s.servers[1], s.servers[2]

	// A single replica has no other from which the new binary could repair what it misreads.
	s.addFamily(t, "killed", "--replicas", "1", "--access", "rack", "--rack", n1.Rack)
	s.addFamily(t, "stopped", "--replicas", "1", "--access", "rack", "--rack", n2.Rack)
	s.addVolume(t, "replicated", "--block-size", "512", "--durability", "write-through")
	s.addRevert(t)
	s.addOrphan(t)
	s.addBackups(t, "stopped-1", "stopped-3")
	s.changeMetadata(t)

	s.waitReady(t)
	testkit.Check(t, n3.Stop())
	s.scatter(t, "replicated", storedSize)
	s.addCopy(t, "degraded", "replicated", "snapshot", "create", "replicated", "degraded")
	s.runIfKnown(t, "metadata backup "+stored.MetadataBackup)
	s.scatter(t, "killed", storedSize) // so that the kill finds the volume open
	testkit.Check(t, n2.Stop())
	n1.Kill()

	for name, content := range s.content {
		testkit.Check(t, stored.Expect(name, content))
	}
	testkit.Check(t, os.WriteFile(stored.Replayed, released.replay(t, stored.Log(t)), 0o600))
	archive, err := stored.Pack()
	testkit.Check(t, err)
	return archive
}

// useOtherBoot gives the isolated test a boot id that no machine has. Every reader of the archive
// then sees a reboot, also on the machine that wrote it.
func useOtherBoot(t *testing.T) {
	file := filepath.Join(tempDir(t), "boot_id")
	testkit.Check(t, os.WriteFile(file, []byte("00000000-0000-4000-8000-000000000001\n"), 0o444))
	testkit.Check(t, unix.Mount(file, "/proc/sys/kernel/random/boot_id", "", unix.MS_BIND, ""))
}

// replay returns a snapshot of the state to which a release replays a log.
func (b *build) replay(t *testing.T, log []stored.Entry) []byte {
	binary := filepath.Join(tempDir(t), "replay")
	testkit.Check(t, b.tree.BuildWith(binary, b.name, current.tree.Path("test/compat/testdata/replay.go")))
	cmd := exec.CommandContext(bounded(t), binary)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(testkit.Must(json.Marshal(log))), t.Output()
	snapshot, err := cmd.Output()
	testkit.Check(t, err)
	return snapshot
}

// addFamily adds a volume with three snapshots, deletes the second, and clones the first.
func (s *storing) addFamily(t *testing.T, name string, flags ...string) {
	s.addVolume(t, name, flags...)
	for n := range int64(3) {
		snapshot := fmt.Sprint(name, "-", n+1)
		s.addCopy(t, snapshot, name, "snapshot", "create", name, snapshot)
		s.change(t, name, func(conn *client.Client) error { return s.trim(conn, name, n*longTrim, longTrim) })
		s.scatter(t, name, storedSize) // the first snapshot lacks the second extent group
	}
	s.releasedCLI(t, "snapshot", "delete", name+"-2")
	delete(s.content, name+"-2")
	s.addCopy(t, name+"-clone", name+"-1", "volume", "create", name+"-clone", "--from", name+"-1")
	s.scatter(t, name+"-clone", storedSize)
}

// addVolume creates a volume, and writes to its first extent group.
func (s *storing) addVolume(t *testing.T, name string, flags ...string) {
	s.releasedCLI(t, append([]string{"volume", "create", name, "--size", fmt.Sprint(storedSize)}, flags...)...)
	s.content[name] = make([]byte, storedSize)
	s.change(t, name, func(conn *client.Client) error { return s.write(conn, name, 0, 2*longTrim) })
	s.scatter(t, name, groupSize)
}

// addCopy runs a command that gives a volume or snapshot the present content of another.
func (s *storing) addCopy(t *testing.T, name, source string, command ...string) {
	s.releasedCLI(t, command...)
	s.content[name] = slices.Clone(s.content[source])
}

func (s *storing) addRevert(t *testing.T) {
	const name, snapshot = "reverted", "before-revert"
	if s.released.lacks(t, "snapshot revert") {
		return
	}
	s.addVolume(t, name, "--replicas", "1", "--checksums", "false")
	s.addCopy(t, snapshot, name, "snapshot", "create", name, snapshot)
	s.scatter(t, name, storedSize)
	s.releasedCLI(t, "detach", name)
	s.addCopy(t, name, snapshot, "snapshot", "revert", name, snapshot, "--yes", name)
	s.scatter(t, name, groupSize)
}

// addOrphan leaves a snapshot whose volume is gone.
func (s *storing) addOrphan(t *testing.T) {
	const name, snapshot = "purged", "orphan"
	s.addVolume(t, name, "--replicas", "1")
	s.addCopy(t, snapshot, name, "snapshot", "create", name, snapshot)
	s.scatter(t, name, storedSize)
	s.releasedCLI(t, "detach", name)
	s.releasedCLI(t, "volume", "delete", name)
	if s.released.hasLevel11(t) {
		s.releasedCLI(t, "volume", "undelete", name)
		s.releasedCLI(t, "volume", "delete", name)
	}
	s.runIfKnown(t, "volume purge "+name)
	delete(s.content, name)
}

// addBackups backs up snapshots of one volume to a plain and to an encrypted repository.
func (s *storing) addBackups(t *testing.T, snapshots ...string) {
	var backups []stored.Backup
	if key := stored.Root + "/key"; !s.released.lacks(t, "backup create") {
		testkit.Check(t, os.WriteFile(key, []byte("this key is public, and protects nothing\n"), 0o600))
		for _, target := range [][]string{{"--target", stored.Root + "/plain"}, {"--target", stored.Root + "/encrypted", "--key-file", key}} {
			for _, name := range snapshots {
				out := s.releasedCLI(t, append([]string{"backup", "create", name, "--init", "-o", "json"}, target...)...)
				backups = append(backups, stored.Backup{ID: parseBackup(t, out).ID, Snapshot: name, Target: target})
			}
		}
	}
	testkit.Check(t, os.WriteFile(stored.BackupList, testkit.Must(json.Marshal(backups)), 0o600))
}

// changeMetadata logs more kinds of command. None leaves work that a later date would start.
func (s *storing) changeMetadata(t *testing.T) {
	for _, line := range []string{
		"volume create first --size 4MiB",
		"volume create second --size 4MiB --replicas 2 --spread node --on-full error",
		"volume resize first --size 8MiB",
		"volume set first --iops 50000 --throughput 900MiB/s",
		"snapshot group create friday first second",
		"snapshot group delete friday",
		"volume assign second shop/orders",
		"volume assign second --undo",
		"volume delete first",
		"volume purge first",
		"volume delete second",
		"volume purge second",
		"volume move replicated --to n2",
		"volume scrub replicated",
		"node cordon n3",
		"node uncordon n3",
		"maintenance start n3 --for 1h",
		"maintenance end n3",
		"rebalance limit 900MiB/s",
		"backup policy set --namespace ci --schedule none",
	} {
		s.runIfKnown(t, line)
	}
	_, err := s.api.RegisterConsumer(bounded(t), &metapb.Consumer{Name: "worker", Rack: "r1"})
	testkit.Check(t, err)
}

func (s *storing) runIfKnown(t *testing.T, line string) {
	t.Helper()
	if !s.released.lacks(t, line) {
		s.releasedCLI(t, strings.Fields(line)...)
	}
}

// change sends requests to a volume through n1, and flushes them.
func (s *storing) change(t *testing.T, name string, requests func(*client.Client) error) {
	t.Helper()
	conn := s.attach(t, name).dial(t, s.servers[0])
	testkit.Check(t, errors.Join(requests(conn), conn.Flush(), conn.Close()))
}

// scatter writes and trims short ranges in the first size bytes.
func (s *storing) scatter(t *testing.T, name string, size int64) {
	t.Helper()
	s.change(t, name, func(conn *client.Client) (err error) {
		for i := range 12 {
			length := (1 + s.random.Int64N(4)) * blockSize
			within := []int64{2 * longTrim, size}[i%2] // half of the requests overwrite data
			offset := s.random.Int64N((within-length)/blockSize) * blockSize
			request := []func(*client.Client, string, int64, int64) error{s.write, s.write, s.trim}[i%3]
			err = errors.Join(err, request(conn, name, offset, length))
		}
		return err
	})
}

// write fills each block with a line that no other block has, so that the archive compresses well.
func (s *storing) write(conn *client.Client, name string, offset, length int64) error {
	s.writes++
	for at := offset; at < offset+length; at += blockSize {
		line := fmt.Appendf(nil, "write %d, block %d\n", s.writes, at/blockSize)
		copy(s.content[name][at:][:blockSize], bytes.Repeat(line, blockSize/len(line)+1))
	}
	_, err := conn.WriteAt(s.content[name][offset:][:length], offset)
	return err
}

func (s *storing) trim(conn *client.Client, name string, offset, length int64) error {
	clear(s.content[name][offset:][:length])
	return conn.Trim(offset, length)
}
