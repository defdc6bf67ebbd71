package cluster_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	apiclient "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A data mover, such as Velero's, takes a snapshot, clones it, reads the clone and deletes both.
func TestDataMoverLeavesNoTrace(t *testing.T) {
	t.Parallel()
	for _, size := range []int64{16 * mib, 160 * mib} {
		for _, fs := range []string{"xfs", "ext4"} {
			for _, kind := range []string{"thin", "preallocated"} {
				t.Run(fmt.Sprintf("%dMiB-%s-%s", size/mib, fs, kind), func(t *testing.T) {
					t.Parallel()
					newMovedDatabase(t, size, fs, kind == "preallocated").leavesNoTrace(t)
				})
			}
		}
	}
}

// movedDatabase is a database with one replica, on a server with two disks.
type movedDatabase struct {
	*database
	csi                   *controller.Controller
	id                    string
	drained               string // the id of the empty disk
	reflink, preallocated bool
}

func newMovedDatabase(t *testing.T, size int64, fs string, preallocated bool) *movedDatabase {
	disk := rig.Disk{FS: fs, Size: 1 << 30}
	c := rig.Start(t, rig.Spec{Servers: 1, Disks: []rig.Disk{disk, disk}})
	d := &database{Cluster: c, size: size, random: seeded(t), live: databaseState{"v", make([]uint16, size/databasePage)}}
	d.api = testkit.Must(apiclient.Dial(c.Addresses()))
	t.Cleanup(func() { d.api.Close() })
	u := volume(t, c.Servers[0], "v", fmt.Sprint(size), "--replicas", "1", fmt.Sprint("--preallocate=", preallocated))
	d.conn = c.Follow(t, u)
	for off := int64(0); off < size; off += mib {
		testkit.Must(d.conn.WriteAt(d.live.content(off, mib), off))
	}
	d.rewrite(t)
	return &movedDatabase{d, controller.New(d.api), u.VolumeID(), "", fs == "xfs", preallocated}
}

func (d *movedDatabase) leavesNoTrace(t *testing.T) {
	newDrain := d.drainReads(t)
	newScan := d.scanReads(t)
	for round := range 12 {
		// Every other clone has the class of its source.
		d.move(t, d.preallocated && round%2 == 1, func() {})
		d.rewrite(t)
	}
	scan := d.scanReads(t)
	if t.Logf("a scan takes %d device reads, and took %d", scan, newScan); scan > newScan+newScan/20+2 {
		t.Error("that is over 5 % more")
	}
	if d.reflink {
		d.recoversFromASlowMover(t, newScan)
	}
	drain := d.drainReads(t)
	if t.Logf("a drain reads %d KiB, and read %d", drain>>10, newDrain>>10); drain > newDrain+newDrain/20+mib {
		t.Error("that is over 5 % more")
	}
	d.live.scan(t, d.conn)
}

// recoversFromASlowMover writes to the database while a clone shares its blocks.
func (d *movedDatabase) recoversFromASlowMover(t *testing.T, newScan int64) {
	before := d.IO(t)
	d.move(t, false, func() {
		if d.preallocated {
			testkit.Eventually(t, time.Minute, "the shared blocks are not reserved", func() bool {
				return d.state(t).GetPreallocation().GetReserved() < mib
			})
		}
		if written := d.IO(t).Sub(before).WrittenBytes; written > d.size/4 {
			t.Errorf("a thin clone made the disks write %d bytes", written)
		}
		// Writes of this size do not make the image copy the MiB around them.
		const length = 64 << 10
		for off := int64(0); off < d.size; off += 2 * length {
			testkit.Must(d.conn.WriteAt(d.live.content(off, length), off))
		}
		t.Logf("a scan beside a clone takes %d device reads", d.scanReads(t))
	})
	testkit.Eventually(t, d.timeout(), "the image is contiguous", func() bool {
		perMiB := make([]int, d.size/mib)
		for _, f := range d.fragments(t) {
			perMiB[f.Offset/mib]++
		}
		return slices.Max(perMiB) <= 8
	})
	scan := d.scanReads(t)
	if t.Logf("a scan after defragmenting takes %d device reads", scan); scan > newScan+newScan/20+2 {
		t.Error("that is over 5 % more than at first")
	}
}

// move is one run of the mover. It then waits for what the cluster does in the idle hours after it.
func (d *movedDatabase) move(t *testing.T, preallocate bool, meanwhile func()) {
	clone := databaseState{fmt.Sprint("clone", d.round), d.live.rounds}
	snapshot := testkit.Must(d.csi.CreateSnapshot(t.Context(), &csispec.CreateSnapshotRequest{
		Name: fmt.Sprint("snapshot", d.round), SourceVolumeId: d.id})).Snapshot.SnapshotId
	id := testkit.Must(d.csi.CreateVolume(t.Context(), claimFromSnapshot(clone.name, snapshot, preallocate))).Volume.VolumeId
	useVolume(t, d.Servers[0], clone.name, func(conn *client.Client) {
		clone.scan(t, conn)
		testkit.Check(t, conn.WriteDurable(page(1), 0)) // as a mount does
	})
	meanwhile()
	testkit.Must(d.csi.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: snapshot}))
	testkit.Must(d.csi.DeleteVolume(t.Context(), &csispec.DeleteVolumeRequest{VolumeId: id}))

	testkit.Eventually(t, 2*time.Minute, "the clone is freed", func() bool {
		return imageSpace(id, d.Servers...) == 0 && !slices.ContainsFunc(d.fragments(t), func(f vfs.Fragment) bool { return f.Shared })
	})
	if d.preallocated {
		awaitPreallocated(t, "v", d.Servers...)
	}
}

func (d *movedDatabase) state(t *testing.T) *metapb.GetVolumeResponse {
	return testkit.Must(d.api.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: d.live.ref()}))
}

// disk returns the id and the path of the disk that has the volume.
func (d *movedDatabase) disk(t *testing.T) (id, path string) {
	v := d.state(t)
	n := slices.IndexFunc(v.Places, func(p *metapb.Place) bool { return p.ExtentGroups > 0 })
	return v.Replicas[n].DiskId, v.Places[n].Path
}

// fragments lists those of the volume's data file.
func (d *movedDatabase) fragments(t *testing.T) (all []vfs.Fragment) {
	_, path := d.disk(t)
	dir := testkit.Must(vfs.OS{}.OpenDir(filepath.Join(path, "volumes", d.id)))
	defer dir.Close()
	f := testkit.Must(dir.Open("head.img", vfs.ReadOnly))
	defer f.Close()
	for list, off := make([]vfs.Fragment, 64), int64(0); off < d.size; off = all[len(all)-1].End {
		n := testkit.Must(f.Fragments(list, off, d.size))
		if n == 0 {
			break
		}
		all = append(all, list[:n]...)
	}
	return all
}

// drainReads moves all data to the other disk, and returns the bytes that both disks read.
func (d *movedDatabase) drainReads(t *testing.T) int64 {
	s, before := d.Servers[0], d.IO(t)
	disk, _ := d.disk(t)
	if d.drained != "" {
		cli(t, s, "disk", "drain", d.drained, "--undo")
	}
	cli(t, s, "disk", "drain", disk, "--wait")
	d.drained = disk
	return d.IO(t).Sub(before).ReadBytes
}
