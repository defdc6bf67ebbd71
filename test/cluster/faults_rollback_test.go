package cluster_test

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func revertibleDisk(t *testing.T) *loopdisk.Disk {
	t.Helper()
	testkit.Need(t, "mkfs.xfs", "mount", "umount")
	d, err := loopdisk.New(filepath.Join(tempDir(t), "disk"), rig.SmallestXFS)
	testkit.Check(t, err)
	t.Cleanup(func() { testkit.Check(t, d.Close()) })
	return d
}

// overwrite replaces the whole content, and flushes it.
func (v *specimen) overwrite(t *testing.T, s *cluster.Server, seed uint64) {
	t.Helper()
	v.model = noise(seed, 0, len(v.model))
	conn := connect(t, s, v.uris)
	for off := 0; off < len(v.model); off += mib {
		testkit.Check(t, conn.write(int64(off), v.model[off:off+mib]))
	}
	testkit.Check(t, errors.Join(conn.flush(), conn.disconnect()))
}

// A disk is reverted to a snapshot from the generation in which its volume is still attached. Its
// old checksums match its old data.
func TestH53RevertedDiskIsResynced(t *testing.T) {
	t.Parallel()
	for name, quiet := range map[string]time.Duration{"at once": 0, "after the dirty bits were cleared": 35 * time.Second} {
		t.Run(name, func(t *testing.T) {
			t.Parallel() // it mostly waits
			r, disk := &racks{Cluster: rig.New(rig.Spec{})}, revertibleDisk(t)
			n1, _, n3 := r.Add(t), r.Add(t), r.AddWith(t, cluster.Options{Disks: []string{disk.Point}})
			r.settled(t)
			v := r.specimen(t, n1, "v", 4*mib)
			v.overwrite(t, n1, 1)
			time.Sleep(quiet) // the input: only time clears dirty bits
			testkit.Check(t, disk.Snapshot("old"))
			v.overwrite(t, n1, 2)
			time.Sleep(quiet)

			before := v.state(t, api(t, n1))
			id := v.disk(t, n3)
			testkit.Check(t, n3.Stop())
			testkit.Check(t, disk.Revert("old"))
			if v.wrongOn(t, n3) != 0 {
				t.Fatal("the reverted disk has the new content")
			}
			ready(t, n3)
			process := func(state *metapb.GetVolumeResponse) string {
				i := slices.IndexFunc(state.GetReplicas(), func(m *metapb.Replica) bool { return m.DiskId == id && m.State == metapb.Replica_IN })
				if i < 0 {
					return ""
				}
				return state.Replicas[i].Incarnation.Process
			}
			v.await(t, n1, "the reverted replica is marked in", func(state *metapb.GetVolumeResponse) bool {
				return process(state) != "" && process(state) != process(before)
			})
			v.verifyImages(t, r.Servers...)
			cli(t, n1, "volume", "move", "v", "--to", n3.Node)
			v.verify(t, n3)
			r.noCorruptionReported(t)
		})
	}
}

// The only replica is reported and not served, until an operator accepts its older content. A crash
// alone raises no alarm.
func TestH53RevertedOnlyReplicaIsReported(t *testing.T) {
	t.Parallel()
	r, disk := &racks{Cluster: rig.New(rig.Spec{})}, revertibleDisk(t)
	s := r.AddWith(t, cluster.Options{Disks: []string{disk.Point}})
	v := r.specimen(t, s, "v", 4*mib, "--replicas", "1")
	s.Kill()
	ready(t, s)
	v.overwrite(t, s, 1)
	old := v.model
	testkit.Check(t, disk.Snapshot("old"))
	v.overwrite(t, s, 2)
	id := v.disk(t, s)
	testkit.Check(t, s.Stop())
	testkit.Check(t, disk.Revert("old"))
	ready(t, s)

	served := make(chan bool, 1)
	go func() {
		conn, err := open(s, v.uris)
		if err == nil {
			defer conn.Close()
			err = conn.read(0, make([]byte, checksumBlock))
		}
		served <- err == nil
	}()
	var status string
	testkit.Eventually(t, time.Minute, "the status reports the rollback", func() bool {
		status, _ = s.CLI(t.Context(), "status")
		return len(served) > 0 || strings.Contains(status, "rolled back") && strings.Contains(cli(t, s, "volume", "declare-lost", "v"), "rolled-back")
	})
	if len(served) > 0 {
		t.Fatalf("a read ended (served: %t), and the status says:\n%s", <-served, status)
	}
	t.Log(status)
	mentions(t, status, "declare-lost")
	awaitEvent(t, s, "ReplicaRolledBack", id)

	asAdvised(t, s, status, "volume declare-lost", "--replica", id, "--yes", "v")
	<-served
	v.model = old
	v.verify(t, s)
	testkit.Eventually(t, time.Minute, "the cause is gone", func() bool { return !strings.Contains(cli(t, s, "status"), "rolled back") })
}
