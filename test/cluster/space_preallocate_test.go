package cluster_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbdclient "github.com/gabion-storage/gabion/nbd/client"
	apiclient "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// imageSpace returns the bytes that a volume's data files take on some servers.
func imageSpace(id string, servers ...*cluster.Server) (sum int64) {
	for _, s := range servers {
		for _, disk := range s.Disks {
			var st syscall.Stat_t
			if syscall.Stat(filepath.Join(disk, "volumes", id, "head.img"), &st) == nil {
				sum += st.Blocks * 512
			}
		}
	}
	return sum
}

// awaitPreallocated waits until a volume reports that it is complete, and the servers have its blocks.
func awaitPreallocated(t *testing.T, name string, servers ...*cluster.Server) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log(cli(t, servers[0], "volume", "show", name))
		}
	}()
	testkit.Eventually(t, time.Minute, name+" is preallocated", func() bool {
		var v view.Details
		testkit.Check(t, json.Unmarshal([]byte(cli(t, servers[0], "volume", "show", name, "-o", "json")), &v))
		return v.Preallocation.State == "complete" && imageSpace(v.ID, servers...) >= v.Size*int64(v.Replicas)
	})
}

func TestPreallocationUnderAWriter(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(3, 512*mib))}
	c.AwaitVoters(t)
	s := c.Servers[1]
	u := volume(t, s, "db", "100MiB", "--replicas", "3", "--preallocate")
	mentions(t, cli(t, s, "volume", "show", "db"), "waiting for the first write")
	w := rig.StartWriter(t, c.Follow(t, u), rig.Load{Offsets: rig.Scatter(0, 32*mib, 512), Rate: 200, ReadBack: true})
	w.Await(t, 50)
	cli(t, s, "snapshot", "create", "db", "hourly")
	primary := c.Primary(t, "db")
	testkit.Eventually(t, time.Minute, "the work has begun", func() bool { return imageSpace(u.VolumeID(), primary) > 50*mib })
	primary.Kill()
	testkit.Check(t, primary.Start(t.Context()))
	c.AwaitInSync(t, "db", 3)
	awaitPreallocated(t, "db", c.Servers...)

	cli(t, s, "volume", "resize", "db", "--size", "150MiB")
	awaitPreallocated(t, "db", c.Servers...)

	c.Add(t)
	cli(t, s, "node", "drain", "n1")
	awaitPreallocated(t, "db", c.Servers[1:]...)
	testkit.Eventually(t, time.Minute, "the old disk is empty", func() bool { return imageSpace(u.VolumeID(), c.Servers[0]) < mib })
	w.Stop(t)
}

func TestPreallocationAfterARebuild(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(3, 512*mib))}
	c.AwaitVoters(t)
	s, lost := c.Servers[0], c.Servers[2]
	u := volume(t, s, "db", "150MiB", "--replicas", "3", "--preallocate")
	writeNoise(t, connect(t, s, u), 1, 0, mib)
	awaitPreallocated(t, "db", c.Servers...)
	successor := c.AddWith(t, cluster.Options{Rack: "r3"})
	lost.Kill()
	c.AwaitInSync(t, "db", 2) // a move that starts earlier cannot ask n3 for its holes, and reads its group
	before := rig.DiskIO(t, s.Disks[0], c.Servers[1].Disks[0])
	cli(t, s, "node", "drain", "n3")
	awaitPreallocated(t, "db", s, c.Servers[1], successor)
	if read := rig.DiskIO(t, s.Disks[0], c.Servers[1].Disks[0]).Sub(before).ReadBytes; read > 16*mib {
		t.Errorf("the rebuild of 1 MiB read %d bytes", read)
	}
	testkit.Check(t, lost.Start(t.Context()))
	testkit.Eventually(t, time.Minute, "the old disk is empty", func() bool { return imageSpace(u.VolumeID(), lost) < mib })
}

// The volume takes over half of each disk, so a rebuild that counted its space twice would not fit.
func TestPreallocationAfterAReplacementWithoutASpare(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(3, 512*mib))}
	c.AwaitVoters(t)
	s := c.Servers[0]
	u := volume(t, s, "db", "240MiB", "--replicas", "3", "--preallocate")
	conn := c.Follow(t, u)
	testkit.Check(t, conn.WriteDurable(page(1), 0))
	awaitPreallocated(t, "db", c.Servers...)
	w := rig.StartWriter(t, conn, rig.Load{Offsets: rig.Scatter(0, 240*mib, 32), Rate: 50, ReadBack: true})
	for _, name := range []string{"first", "second"} {
		w.Await(t, 32)
		cli(t, s, "snapshot", "create", "db", name)
	}

	replaced := c.Primary(t, "db")
	replaced.Kill()
	erase(t, replaced, "data")
	for _, path := range testkit.Must(filepath.Glob(filepath.Join(replaced.Disks[0], "*"))) {
		testkit.Check(t, os.RemoveAll(path))
	}
	replaced.Join, replaced.Flags = strings.Join(c.Addresses(), ","), append(replaced.Flags, "--readmit")
	ready(t, replaced)
	c.awaitHealthy(t)
	w.Stop(t) // a disk with clients writes its zeros eight times slower
	awaitPreallocated(t, "db", c.Servers...)
	(&racks{c.Cluster, u}).identical(t)
}

func TestPreallocationOfCopies(t *testing.T) {
	t.Parallel()
	s := rig.Start(t, siteSpec(1, 1024*mib)).Servers[0]
	content := make([]byte, 100*mib)
	copy(content, noise(1, 0, mib))
	cli(t, s, "volume", "create", "db", "--size", "100MiB", "--replicas", "1")
	useVolume(t, s, "db", func(c *nbdclient.Client) { testkit.Must(c.WriteAt(content[:mib], 0)) })
	cli(t, s, "snapshot", "create", "db", "thin")
	s.Kill() // closes the volume
	testkit.Check(t, s.Start(t.Context()))
	cli(t, s, "volume", "set", "db", "--preallocate")
	awaitPreallocated(t, "db", s)

	target, _ := directoryVault(t)
	backup := target.create(t, s, "db")
	if backup.Read > 4*mib {
		t.Errorf("the backup of 1 MiB read %d bytes", backup.Read)
	}
	cli(t, s, target.command("restore", backup.ID, "restored", "--replicas", "1", "--preallocate")...)
	cli(t, s, "volume", "create", "clone", "--from", "db")
	cli(t, s, "snapshot", "revert", "db", "thin", "--yes", "db")
	for _, name := range []string{"restored", "clone", "db"} {
		awaitPreallocated(t, name, s)
		sameBytes(t, name, bytesOf(t, s, name), content)
	}

	mentions(t, cli(t, s, "volume", "set", "clone", "--preallocate=false"), "keeps its space")
	u := testkit.Must(s.Attach(t.Context(), "clone"))
	r := connect(t, s, u)
	testkit.Eventually(t, time.Minute, "a trim frees the space", func() bool {
		testkit.Check(t, r.trim(0, len(content)))
		return imageSpace(u.VolumeID(), s) < mib
	})
}

func TestPreallocationWithoutSpace(t *testing.T) {
	t.Parallel()
	s := rig.Start(t, siteSpec(1, 512*mib)).Servers[0]
	csi := controller.New(api(t, s))
	class := map[string]string{"preallocate": "true", "replicas": "1", "on-full": "error"}
	room := testkit.Must(csi.GetCapacity(t.Context(), &csispec.GetCapacityRequest{Parameters: class})).AvailableCapacity
	d := testkit.Must(api(t, s).ListDisks(t.Context(), &metapb.ListDisksRequest{})).Disks[0]
	if level := float64(d.Capacity-d.Available+room) / float64(d.Capacity); level < 0.87 || level > 0.881 {
		t.Errorf("the capacity of %d bytes fills %.3f of the disk, want 0.88", room, level)
	}
	size := room * 2 / 3 / mib * mib
	created := make(chan string)
	for _, name := range []string{"a", "b", "c", "d"} {
		go func() {
			_, err := csi.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
				Name: name, Parameters: class, CapacityRange: &csispec.CapacityRange{RequiredBytes: size},
				VolumeCapabilities: []*csispec.VolumeCapability{{
					AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
					AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}},
			})
			if grpcstatus.Code(err) == codes.ResourceExhausted {
				name = ""
			}
			created <- name
		}()
	}
	name := <-created + <-created + <-created + <-created
	if len(name) != 1 {
		t.Fatalf("volumes %q of %d bytes were not refused with room for %d", name, size, room)
	}
	cli(t, s, "volume", "create", "thin", "--size", "1GiB", "--replicas", "1")
	for _, args := range []string{"set thin --preallocate", "resize " + name + " --size 1GiB", "create clone --from " + name} {
		_, err := s.CLI(t.Context(), strings.Fields("volume "+args)...)
		mentions(t, fmt.Sprint(err), "cannot be preallocated", "add disks")
	}

	r := connect(t, s, testkit.Must(s.Attach(t.Context(), name)))
	writeNoise(t, r, 1, 0, mib)
	awaitPreallocated(t, name, s)

	// Another program takes the space before a volume has reserved it.
	cli(t, s, "volume", "create", "late", "--size", "32MiB", "--replicas", "1", "--preallocate")
	release := leaveAvailable(t, s, 0.06)
	writeNoise(t, connect(t, s, testkit.Must(s.Attach(t.Context(), "late"))), 1, 0, mib)
	testkit.Eventually(t, time.Minute, "the status names the volume", func() bool {
		return strings.Contains(cli(t, s, "status", "-o", "json"), "NotReserved")
	})
	mentions(t, cli(t, s, "volume", "show", "late"), "Its space is not guaranteed", "reserving")
	release()
	awaitPreallocated(t, "late", s)

	exhaust(t, s)
	writeNoise(t, r, 2, size-16*mib, size)
	verifyNoise(t, r, 2, size-16*mib, size)
}

func claimFromSnapshot(name, snapshot string, preallocate bool) *csispec.CreateVolumeRequest {
	return &csispec.CreateVolumeRequest{
		Name: name, Parameters: map[string]string{"preallocate": fmt.Sprint(preallocate), "replicas": "1"},
		VolumeContentSource: &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Snapshot{
			Snapshot: &csispec.VolumeContentSource_SnapshotSource{SnapshotId: snapshot}}},
		VolumeCapabilities: []*csispec.VolumeCapability{{
			AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
			AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}},
	}
}

// The source takes over half of the disk, so a second copy of its whole size does not fit.
func TestThinClonesOfAPreallocatedVolume(t *testing.T) {
	t.Parallel()
	for fs, whenFull := range map[string]error{"xfs": nil, "ext4": block.ErrNoSpace} {
		t.Run(fs, func(t *testing.T) {
			const size = 240 * mib
			s := rig.Start(t, rig.Spec{Servers: 1, Disks: []rig.Disk{{FS: fs, Size: 512 * mib}}}).Servers[0]
			metadata := testkit.Must(apiclient.Dial([]string{s.MetadataAddress()}))
			defer metadata.Close()
			csi := controller.New(metadata)
			u := volume(t, s, "db", fmt.Sprint(size), "--replicas", "1", "--preallocate")
			conn := rig.Dial(t, s, u)
			testkit.Check(t, conn.WriteDurable(page(1), 0))
			awaitPreallocated(t, "db", s)
			clone := func(name string) (*csispec.CreateVolumeResponse, error) {
				id := testkit.Must(csi.CreateSnapshot(t.Context(), &csispec.CreateSnapshotRequest{Name: "of-" + name, SourceVolumeId: u.VolumeID()})).Snapshot.SnapshotId
				testkit.Eventually(t, time.Minute, "the snapshot is measured", func() bool {
					return testkit.Must(metadata.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})).Places[0].Used > 0
				})
				return csi.CreateVolume(t.Context(), claimFromSnapshot(name, id, false))
			}

			cli(t, s, "volume", "create", "direct", "--from", "db", "--preallocate=false")
			small, err := clone("small")
			testkit.Check(t, err)
			if took := imageSpace(small.Volume.VolumeId, s); took > 5*mib {
				t.Errorf("the clone of one block takes %d bytes", took)
			}
			cli(t, s, "snapshot", "delete", "of-small")
			for off, data := int64(0), noise(1, 0, mib); off < size; off += mib {
				testkit.Must(conn.WriteAt(data, off))
			}
			if _, err := clone("large"); !errors.Is(err, whenFull) {
				t.Errorf("the clone of the full volume: got %v, want %v", err, whenFull)
			}
		})
	}
}

// leaveAvailable fills a server's only disk until a fraction of it is left.
func leaveAvailable(t *testing.T, s *cluster.Server, fraction float64) (release func()) {
	d := testkit.Must(api(t, s).ListDisks(t.Context(), &metapb.ListDisksRequest{})).Disks[0]
	f := testkit.Must(os.Create(filepath.Join(s.Disks[0], "filler")))
	defer f.Close()
	testkit.Check(t, syscall.Fallocate(int(f.Fd()), 0, 0, d.Available-int64(fraction*float64(d.Capacity))))
	return func() { testkit.Check(t, os.Truncate(f.Name(), 0)) }
}

func TestPreallocationSpreadsOverDisks(t *testing.T) {
	t.Parallel()
	spec := siteSpec(1, 512*mib, 512*mib)
	spec.BootstrapFlags = []string{"--extent-size", "256KiB"}
	s := rig.Start(t, spec).Servers[0]
	cli(t, s, "rebalance", "pause")
	u := volume(t, s, "db", "480MiB", "--replicas", "1", "--preallocate")
	writeNoise(t, connect(t, s, u), 1, 0, mib)
	awaitPreallocated(t, "db", s)
}
