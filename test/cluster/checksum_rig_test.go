package cluster_test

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
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	checksumBlock = 4096
	corruptBlocks = "gabion_disk_corrupt_blocks_total"
	damagedPages  = "gabion_disk_damaged_checksum_pages_total"
	allIsWell     = "All is well"
)

// specimen is a volume or snapshot with a model of its content.
type specimen struct {
	*racks
	name  string
	model []byte
}

// specimen creates a volume with s as its primary, and fills it with noise.
func (r *racks) specimen(t *testing.T, s *cluster.Server, name string, size int, flags ...string) *specimen {
	t.Helper()
	u := volume(t, s, name, fmt.Sprint(size), append([]string{"--replicas", "3", "--rack", s.Rack}, flags...)...)
	v := &specimen{&racks{r.Cluster, u}, name, noise(uint64(name[0]), 0, size)}
	conn := connect(t, s, u)
	for off := 0; off < size; off += mib {
		testkit.Check(t, conn.write(int64(off), v.model[off:off+mib]))
	}
	testkit.Check(t, errors.Join(conn.flush(), conn.disconnect()))
	v.inSync(t)
	return v
}

// state returns nil while the metadata service is unavailable.
func (v *specimen) state(t *testing.T, service metapb.MetadataClient) *metapb.GetVolumeResponse {
	state, _ := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.uris.VolumeID()}})
	return state
}

// await polls the volume's metadata at a server.
func (v *specimen) await(t *testing.T, s *cluster.Server, what string, ok func(*metapb.GetVolumeResponse) bool) (state *metapb.GetVolumeResponse) {
	t.Helper()
	service := api(t, s)
	testkit.Eventually(t, time.Minute, v.name+": "+what, func() bool {
		state = v.state(t, service)
		return state != nil && ok(state)
	})
	return state
}

func (v *specimen) inSync(t *testing.T) {
	t.Helper()
	v.await(t, v.Servers[0], "all replicas are in sync", func(state *metapb.GetVolumeResponse) bool {
		return !slices.ContainsFunc(state.Replicas, func(m *metapb.Replica) bool { return m.State != metapb.Replica_IN })
	})
}

// files returns the paths of a file of the volume's images on all disks of a server.
func (v *specimen) files(s *cluster.Server, name string) (paths []string) {
	for _, disk := range s.Disks {
		path := filepath.Join(disk, "volumes", v.uris.VolumeID(), name)
		if _, err := os.Stat(path); err == nil {
			paths = append(paths, path)
		}
	}
	return paths
}

// file is like files, for a volume that is on one disk of the server.
func (v *specimen) file(t *testing.T, s *cluster.Server, name string) string {
	t.Helper()
	paths := v.files(s, name)
	if len(paths) != 1 {
		t.Fatalf("%s has %s of %s at %q, want one path", s.Node, name, v.name, paths)
	}
	return paths[0]
}

// corrupt overwrites a block of an idle replica with the same wrong content on every server.
func (v *specimen) corrupt(t *testing.T, s *cluster.Server, off int64) {
	t.Helper()
	f, err := os.OpenFile(v.file(t, s, "head.img"), os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt(page('X'), off)
	testkit.Check(t, errors.Join(err, f.Sync(), f.Close()))
}

// corruptSaved is corrupt for a block of a server's only snapshot that its source has overwritten.
func (v *specimen) corruptSaved(t *testing.T, s *cluster.Server, off int64) {
	t.Helper()
	log := testkit.Must(filepath.Glob(s.Disks[0] + "/snapshots/*/*.log"))[0]
	f, err := os.OpenFile(log, os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt(page('X'), int64(bytes.Index(bytesOfFile(t, log), v.model[off:][:checksumBlock])))
	testkit.Check(t, errors.Join(err, f.Sync(), f.Close()))
}

func punch(f *os.File, off, length int64) error {
	return unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, length)
}

// firstDifference returns the offset of the first block in which got is not want, or -1.
func firstDifference(got, want []byte) int {
	for off := 0; off < len(want); off += checksumBlock {
		end := min(off+checksumBlock, len(want))
		if len(got) < end || !bytes.Equal(got[off:end], want[off:end]) {
			return off
		}
	}
	return -1
}

// wrongOn returns the offset of the first wrong block in a server's image, or -1.
func (v *specimen) wrongOn(t *testing.T, s *cluster.Server) int {
	t.Helper()
	dir := filepath.Dir(v.file(t, s, "head.idx"))
	got, err := os.ReadFile(filepath.Join(dir, "head.img"))
	if os.IsNotExist(err) { // a logged snapshot
		got = make([]byte, len(v.model))
		err = rig.ReadReplica(filepath.Join(dir, "../.."), v.uris.VolumeID(), got, 0)
	}
	testkit.Check(t, err)
	return firstDifference(got, v.model)
}

func (v *specimen) verifyImages(t *testing.T, servers ...*cluster.Server) {
	t.Helper()
	for _, s := range servers {
		if off := v.wrongOn(t, s); off >= 0 {
			t.Errorf("the image of %s on %s is wrong at %d", v.name, s.Node, off)
		}
	}
}

// verifyRange reads [from, to) over NBD.
func (v *specimen) verifyRange(t *testing.T, s *cluster.Server, from, to int) {
	t.Helper()
	conn, got := connect(t, s, v.uris), make([]byte, to-from)
	defer conn.Close()
	for off := 0; off < len(got); off += mib {
		if err := conn.read(int64(from+off), got[off:min(off+mib, len(got))]); err != nil {
			t.Fatalf("reading %s at %d: %v", v.name, from+off, err)
		}
	}
	if off := firstDifference(got, v.model[from:to]); off >= 0 {
		t.Fatalf("a client of %s reads wrong data at %d", v.name, from+off)
	}
}

func (v *specimen) verify(t *testing.T, s *cluster.Server) {
	t.Helper()
	v.verifyRange(t, s, 0, len(v.model))
}

// scrubVolume runs a scrub that must leave no damage, and returns the number of repaired blocks.
// It repeats a partial one, because a busy machine can mark a replica out briefly.
func scrubVolume(t *testing.T, s *cluster.Server, name string) (repaired int) {
	t.Helper()
	testkit.Eventually(t, time.Minute, "a scrub of "+name+" is complete", func() bool {
		var result struct {
			Repaired int
			Partial  bool
		}
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "scrub", name, "--timeout", "10m", "-o", "json")), &result))
		repaired += result.Repaired
		return !result.Partial
	})
	return repaired
}

type event struct {
	Type, Message string
	Volume        string `json:"volume_name"`
	Disk          string `json:"disk_id"`
}

// eventsOf returns the cluster's events of the given types.
func eventsOf(t *testing.T, s *cluster.Server, types ...string) (found []event) {
	t.Helper()
	for line := range strings.Lines(cli(t, s, "events", "-o", "json")) {
		var e event
		if testkit.Check(t, json.Unmarshal([]byte(line), &e)); slices.Contains(types, e.Type) {
			found = append(found, e)
		}
	}
	return found
}

// awaitEvent waits for an event about a disk, or about none if disk is empty.
func awaitEvent(t *testing.T, s *cluster.Server, kind, disk string) {
	t.Helper()
	testkit.Eventually(t, time.Minute, fmt.Sprintf("an event %s about disk %q", kind, disk), func() bool {
		return slices.ContainsFunc(eventsOf(t, s, kind), func(e event) bool { return e.Disk == disk })
	})
}

// disk returns the id of the disk that has a server's replica.
func (v *specimen) disk(t *testing.T, s *cluster.Server) string {
	t.Helper()
	var disks []struct{ ID, Path string }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "disk", "list", "-o", "json")), &disks))
	image := v.file(t, s, "head.img")
	for _, d := range disks {
		if strings.HasPrefix(image, d.Path+"/") {
			return d.ID
		}
	}
	t.Fatalf("no disk has %s", image)
	return ""
}

// noCorruptionReported fails if an event or a metric blames a disk or reports damage.
func (r *racks) noCorruptionReported(t *testing.T) {
	t.Helper()
	for _, e := range eventsOf(t, r.Servers[0], "BlocksRepaired", "ChecksumsRebuilt", "BlocksOutvoted", "BlocksLost", "ReplicasDisagree") {
		t.Errorf("false report: %+v", e)
	}
	for _, s := range r.Servers {
		if blocks, pages := metric(t, s, corruptBlocks), metric(t, s, damagedPages); blocks+pages > 0 {
			t.Errorf("%s counts %v corrupt blocks and %v damaged pages", s.Node, blocks, pages)
		}
	}
}
