package stored

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const timeout = time.Minute

func TestMain(m *testing.M) { os.Exit(rig.Main(m.Run)) }

func TestDataOfEveryReleaseOpens(t *testing.T) {
	commits, err := release.ParseCommits(string(testkit.Must(os.ReadFile("../compat/releases.txt"))))
	testkit.Check(t, err)
	testkit.Must(cluster.Binary("")) // Go's test cache does not see the files that child processes use
	for _, commit := range commits {
		t.Run(commit[:7], func(t *testing.T) {
			t.Parallel()
			archive, err := os.ReadFile(Archive(commit))
			if err != nil {
				t.Fatalf("%v: run `make compat SCENARIO=TestStoreReleases`", err)
			}
			if !Isolate(t) {
				return
			}
			testkit.Check(t, Unpack(archive))
			state := checkReplay(t)
			c := start(t)
			checkBackups(t, c.Servers[0])
			for _, v := range state.Volumes(metadata.Position{}, 0) {
				checkVolume(t, c, v)
			}
			if images := testkit.Must(os.ReadDir(Expected)); len(images) != state.VolumeCount() {
				t.Errorf("the metadata has %d volumes and snapshots, want %d", state.VolumeCount(), len(images))
			}
		})
	}
}

// start starts all servers together, because none is ready without a quorum.
func start(t *testing.T) *rig.Cluster {
	spec := Spec("")
	spec.Flags = []string{"--scrub-interval", "0"} // a scrub that is due by today's date could hide a misread replica
	c := rig.New(spec)
	for _, o := range spec.Overrides {
		testkit.Check(t, c.Prepare(t, o).Launch())
	}
	for _, s := range c.Servers {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
	return c
}

// checkVolume reads a volume or snapshot. If it has several replicas, each server then reads it as the primary.
func checkVolume(t *testing.T, c *rig.Cluster, v *metapb.Volume) {
	n1, name, replicas := c.Servers[0], v.GetName(), int(v.GetPolicy().GetReplicas())
	uris, err := n1.Attach(t.Context(), name)
	if testkit.Check(t, err); uris.VolumeID() != v.GetId() {
		t.Fatalf("%s has the id %s, want %s", name, uris.VolumeID(), v.GetId())
	}
	read := func(s *cluster.Server) {
		device := rig.Dial(t, s, uris)
		content := make([]byte, device.Export().Size)
		if _, err := device.ReadAt(content, 0); err != nil {
			t.Fatalf("reading %s at %s: %v", name, s.Node, err)
		}
		testkit.Check(t, device.Close())
		requireContent(t, name+" at "+s.Node, content, name)
	}
	if read(n1); replicas == 1 {
		return
	}
	for _, s := range c.Servers { // a move succeeds once the server's replica is in sync
		testkit.Succeeds(t, timeout, func() error {
			_, err := n1.CLI(t.Context(), "volume", "move", name, "--to", s.Node)
			return err
		})
		read(s)
	}
}

func checkBackups(t *testing.T, s *cluster.Server) {
	var backups []Backup
	testkit.Check(t, json.Unmarshal(testkit.Must(os.ReadFile(BackupList)), &backups))
	for _, b := range backups {
		file := filepath.Join(t.TempDir(), "restored")
		_, err := s.CLI(t.Context(), append([]string{"backup", "restore", b.ID, "--file", file}, b.Target...)...)
		testkit.Check(t, err)
		requireContent(t, "backup "+b.ID, testkit.Must(os.ReadFile(file)), b.Snapshot)
	}
}

func requireContent(t *testing.T, what string, got []byte, name string) {
	t.Helper()
	want := testkit.Must(os.ReadFile(filepath.Join(Expected, name)))
	if len(got) != len(want) {
		t.Fatalf("%s has %d bytes, want %d", what, len(got), len(want))
	}
	for offset := 0; offset < len(want); offset += rig.BlockSize {
		if got, want := got[offset:][:rig.BlockSize], want[offset:][:rig.BlockSize]; !bytes.Equal(got, want) {
			t.Fatalf("%s differs in the block at %d, which starts with %.64q, want %.64q", what, offset, got, want)
		}
	}
}
