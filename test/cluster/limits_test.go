package cluster_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// writeGives writes a block at off and expects the outcome want, which may be nil.
func writeGives(t *testing.T, r *raw, off int64, want error) {
	t.Helper()
	if err := r.write(off, noise(1, 0, 4096)); !errors.Is(err, want) {
		t.Fatalf("write at %s: %v, want %v", block.FormatSize(off), err, want)
	}
}

func TestLargestFileOfExt4(t *testing.T) {
	t.Parallel()
	const limit = 16<<40 - 4096
	// The XFS disk is only there so that a volume beyond the limit exists.
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "ext4", 1<<30), rig.Mount(t, "xfs", 512<<20)}})
	ready(t, s)
	old := volume(t, s, "old", "20TiB")
	s.Kill()
	s.Disks = s.Disks[:1]
	ready(t, s)

	mentions(t, cliRefuses(t, s, 1, "volume", "create", "v", "--size", "16TiB", "--replicas", "1"), fmt.Sprint(limit), "XFS")
	mentions(t, cli(t, s, "disk", "list", "-o", "json"), fmt.Sprintf(`"max_file_size": %d`, limit))
	writeGives(t, connect(t, s, volume(t, s, "v", fmt.Sprint(limit))), limit-4096, nil)
	mentions(t, cliRefuses(t, s, 1, "volume", "resize", "v", "--size", "16TiB"), fmt.Sprint(limit))

	r := connect(t, s, old)
	writeGives(t, r, 17<<40, eNoSpace)
	writeGives(t, r, 16<<40-1<<30, eNoSpace)
	writeGives(t, r, 16<<40-1<<30-4096, nil)
}

// The metadata service does not know of a limit that is set after the disk was opened, as it knows
// of none during an upgrade: the replica itself meets EFBIG.
func TestLargestFileUnknownToMetadata(t *testing.T) {
	t.Parallel()
	const limit = 1<<40 - 4096
	c := rig.New(rig.Spec{Racks: "r1"})
	s := c.Add(t)
	testkit.Check(t, unix.Prlimit(s.PID(), unix.RLIMIT_FSIZE, &unix.Rlimit{Cur: limit, Max: limit}, nil))
	r := connect(t, s, volume(t, s, "large", "2TiB"))
	writeGives(t, r, 0, nil)
	writeGives(t, r, 1<<40, eNoSpace)
	writeGives(t, r, 1<<30, nil)
	testkit.Eventually(t, time.Minute, "an event names the limit", func() bool { return strings.Contains(cli(t, s, "events"), "FileSizeLimit") })

	r = connect(t, s, volume(t, s, "grows", fmt.Sprint(limit)))
	writeGives(t, r, limit-4096, nil)
	testkit.Eventually(t, time.Minute, "the growth is pending", func() bool {
		cliRefuses(t, s, 1, "volume", "resize", "grows", "--size", "2TiB", "--timeout", "1s")
		return strings.Contains(cli(t, s, "volume", "show", "grows"), "growing to")
	})
	writeGives(t, r, limit-4096, nil)
	if log := s.Log(); strings.Contains(log, "ReplicaUnreachable") {
		t.Errorf("a healthy replica was taken out of service:\n%s", log)
	}

	c.Add(t)
	cli(t, s, "node", "drain", s.Node)
	testkit.Eventually(t, time.Minute, "the volume grows on the other disk", func() bool { return show(t, s, "grows").Size == 2<<40 })
}

// paddingIDs are ids for n images. The soak creates a volume for each, which takes minutes.
func paddingIDs(t *testing.T, s *cluster.Server, n int) []string {
	t.Helper()
	ids, client := make([]string, n), api(t, s)
	var calls errgroup.Group
	calls.SetLimit(64)
	for i := range ids {
		if !soak {
			ids[i] = block.NewUUID().String()
			continue
		}
		calls.Go(func() error {
			v, err := client.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint("padding", i), Size: 1 << 20, Policy: &metapb.Policy{Replicas: 1}})
			ids[i] = v.GetId()
			return err
		})
	}
	testkit.Check(t, calls.Wait())
	return ids
}

// padDisk makes an image directory for each id, with just the file that usage is measured from.
func padDisk(t *testing.T, disk string, ids []string) {
	t.Helper()
	for _, id := range ids {
		dir := filepath.Join(disk, "volumes", id)
		testkit.Check(t, errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, "head.img"), make([]byte, 4096), 0o600)))
	}
}

// A server with more images than one heartbeat can list stays up and reports its usage.
func TestManyImages(t *testing.T) {
	t.Parallel()
	const written = 10
	images := scaled(26_000, 100_000)
	disk, err := os.MkdirTemp("/dev/shm", "gabion-") // on a real disk, making and removing the files takes minutes
	testkit.Check(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(disk) })
	// tmpfs has no direct I/O before Linux 6.6.
	s := rig.New(rig.Spec{Buffered: true}).AddWith(t, cluster.Options{Disks: []string{disk}})
	for i := range written {
		writeGives(t, connect(t, s, volume(t, s, fmt.Sprint("a", i), "1GiB")), 0, nil)
	}
	ids := paddingIDs(t, s, images-written)
	s.Kill()
	padDisk(t, disk, ids)
	ready(t, s)

	client := api(t, s)
	took := testkit.Eventually(t, 2*time.Minute, "the usage of the written volumes is listed", func() bool {
		r, err := client.ListVolumes(t.Context(), &metapb.ListVolumesRequest{MaxEntries: written})
		return err == nil && !slices.ContainsFunc(r.GetVolumes(), func(v *metapb.Volume) bool { return v.GetUsed() == 0 })
	})
	listed := time.Now()
	testkit.Eventually(t, time.Minute, "another heartbeat arrives", func() bool {
		r, err := client.ListNodes(t.Context(), &metapb.ListNodesRequest{})
		return err == nil && r.GetNodes()[0].GetSeenAt() > listed.UnixNano()
	})
	cli(t, s, "node", "ready", s.Node)
	if n, bytes := metric(t, s, "gabion_disk_images"), metric(t, s, "gabion_disk_image_bytes"); n != float64(images) || bytes < n*4096 {
		t.Errorf("the metrics count %v images of %v bytes", n, bytes)
	}
	_, scrape, err := s.Get(t.Context(), "/metrics")
	if series := strings.Count(scrape, "gabion_disk_volume_bytes{"); err != nil || series != 10_000 {
		t.Errorf("a scrape has %d image series: %v", series, err)
	}
	t.Logf("%d images: usage listed %v after the start; a scrape has %d bytes", images, took, len(scrape))
	if soak {
		var all []struct{}
		if err := json.Unmarshal([]byte(cli(t, s, "volume", "list", "-o", "json")), &all); err != nil || len(all) != images {
			t.Errorf("%d volumes are listed: %v", len(all), err)
		}
		logIdleCost(t, s)
	}
}

// logIdleCost watches a server for two minutes, in which it must stay up. The first includes the
// work that follows a start.
func logIdleCost(t *testing.T, s *cluster.Server) {
	t.Helper()
	for minute := range 2 {
		before, errBefore := cluster.CPUTime(s.PID())
		for range 6 {
			<-time.After(10 * time.Second) // the measured interval
			cli(t, s, "node", "ready", s.Node)
		}
		after, errAfter := cluster.CPUTime(s.PID())
		rss, err := cluster.RSS(s.PID())
		testkit.Check(t, errors.Join(errBefore, errAfter, err))
		t.Logf("minute %d: %v of CPU time, %s resident", minute+1, after-before, block.FormatSize(rss))
	}
}
