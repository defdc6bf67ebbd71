package cluster_test

import (
	"bytes"
	"context"
	"encoding/json"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// savedBackup holds the fields of `backup create -o json` and `backup list -o json` that tests use.
type savedBackup struct {
	ID           string `json:"id"`
	State        string `json:"state"`
	SnapshotName string `json:"snapshot_name"`
	Suspect      bool   `json:"suspect"`
	Read         int64  `json:"read_bytes"`
	Uploaded     int64  `json:"uploaded_bytes"`
}

// vault is a backup target, as the flags that name it.
type vault []string

// directoryVault returns a new target and its directory.
func directoryVault(t *testing.T) (vault, string) {
	dir := tempDir(t)
	return vault{"--target", dir}, dir
}

// command returns the arguments of `gabion backup`.
func (v vault) command(args ...string) []string {
	if args[0] == "create" && filepath.IsAbs(v[1]) {
		args = append(args, "--init")
	}
	return append(append([]string{"backup"}, args...), v...)
}

func (v vault) create(t *testing.T, s *cluster.Server, volume string) (b savedBackup) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, v.command("create", volume, "-o", "json")...)), &b))
	return b
}

func (v vault) list(t *testing.T, s *cluster.Server) (list []savedBackup) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, v.command("list", "-o", "json")...)), &list))
	return list
}

// reflinkServer starts a single server whose disk can hold snapshots.
func reflinkServer(t *testing.T, diskSize int64) *cluster.Server {
	t.Helper()
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", diskSize)}, Flags: []string{"--extent-size", "4MiB", "--default-replicas", "1"}})
	ready(t, s)
	return s
}

// useVolume attaches a volume or a snapshot while f runs.
func useVolume(t *testing.T, s *cluster.Server, name string, f func(*client.Client), flags ...string) {
	t.Helper()
	u, err := s.Attach(t.Context(), name, flags...)
	testkit.Check(t, err)
	target, err := client.ParseURI(u.TCP)
	testkit.Check(t, err)
	c, err := client.Dial(t.Context(), target, client.Config{})
	testkit.Check(t, err)
	defer c.Abort()
	f(c)
	testkit.Check(t, c.Close())
	cli(t, s, "detach", name)
}

// bytesOf reads a whole volume or snapshot.
func bytesOf(t *testing.T, s *cluster.Server, name string, flags ...string) (p []byte) {
	t.Helper()
	useVolume(t, s, name, func(c *client.Client) {
		p = make([]byte, c.Export().Size)
		_, err := c.ReadAt(p, 0)
		testkit.Check(t, err)
	}, flags...)
	return p
}

func bytesOfFile(t *testing.T, path string) []byte {
	t.Helper()
	p, err := os.ReadFile(path)
	testkit.Check(t, err)
	return p
}

func sameBytes(t *testing.T, what string, got, want []byte) {
	t.Helper()
	if bytes.Equal(got, want) {
		return
	}
	at := 0
	for at < min(len(got), len(want)) && got[at] == want[at] {
		at++
	}
	t.Fatalf("%s has %d bytes, want %d; they first differ at %d", what, len(got), len(want), at)
}

// imageFile writes a file that has the given content.
func imageFile(t *testing.T, content []byte) string {
	t.Helper()
	path := filepath.Join(tempDir(t), "image.raw")
	testkit.Check(t, os.WriteFile(path, content, 0o600))
	return path
}

// diagnostics runs a command that must succeed, and returns its output and standard error.
func diagnostics(t *testing.T, s *cluster.Server, args []string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), s.Binary, append(args, "--server", s.MetadataAddress())...).CombinedOutput()
	if err != nil {
		t.Fatalf("gabion %s: %v: %s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

// killWhen runs a command, and kills it with SIGKILL as soon as reached is true.
func killWhen(t *testing.T, s *cluster.Server, args []string, reached func() bool) {
	t.Helper()
	ctx, kill := context.WithCancel(t.Context())
	defer kill()
	ended := inBackground(ctx, s, args)
	testkit.Eventually(t, time.Minute, "the command makes progress", func() bool { return len(ended) > 0 || reached() })
	kill()
	if err := <-ended; cluster.ExitCode(err) != -1 {
		t.Fatalf("gabion %s ended before it was killed: %v", strings.Join(args, " "), err)
	}
}

// inBackground starts a command, and returns the channel of its result.
func inBackground(ctx context.Context, s *cluster.Server, args []string) <-chan error {
	ended := make(chan error, 1)
	go func() {
		_, err := s.CLI(ctx, args...)
		ended <- err
	}()
	return ended
}

// partlyLoaded returns a function that reports whether a volume's load has recorded an offset.
func partlyLoaded(t *testing.T, s *cluster.Server, name string) func() bool {
	service := api(t, s)
	return func() bool {
		r, _ := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}}) // it may not exist yet
		return r.GetVolume().Loaded() > 0
	}
}

// keepSnapshot takes a reclaimable snapshot, like the one that a backup keeps during an upgrade.
func keepSnapshot(t *testing.T, s *cluster.Server, volume, name string) {
	t.Helper()
	service := api(t, s)
	in := &metapb.CutVolumeRequest{Source: &metapb.VolumeRef{Name: volume}, Volume: &metapb.CreateVolumeRequest{Name: name}, Snapshot: true}
	testkit.Must(service.ReleaseSnapshot(t.Context(), &metapb.ReleaseSnapshotRequest{SnapshotId: testkit.Must(service.CutVolume(t.Context(), in)).GetId()}))
}

// snapshotNames lists the snapshots of a volume, none of which may be attached.
func snapshotNames(t *testing.T, s *cluster.Server, volume string) (names []string) {
	t.Helper()
	var list []struct{ Name string }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "snapshot", "list", "--volume", volume, "-o", "json")), &list))
	for _, v := range list {
		if left := show(t, s, v.Name).Attachments; len(left) > 0 {
			t.Errorf("snapshot %s is still attached to %v", v.Name, left)
		}
		names = append(names, v.Name)
	}
	return names
}

// largestFile returns the path of the largest file below dir.
func largestFile(t *testing.T, dir string) (largest string) {
	t.Helper()
	var size int64
	testkit.Check(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() && info.Size() > size {
			largest, size = path, info.Size()
		}
		return err
	}))
	return largest
}
