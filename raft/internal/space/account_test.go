package space

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// accountOf returns the account of some usable disks after some heartbeats.
func accountOf(v *metadata.View, disks []*metapb.Disk, reports ...*metapb.ReportDisksRequest) *Account {
	var usage liveness.Usage
	for _, r := range reports {
		usage.Apply(v, r)
	}
	s := NewSurvey(v, &usage, func(*metadata.View, *metapb.Disk) bool { return true })
	return New(s, placement.Cluster{Nodes: v.Nodes(), Disks: disks}, Pending{})
}

func TestShownPartsAddUpToTheCapacity(t *testing.T) {
	for reserved, want := range map[int64]string{0: "50 0 30 20", 20: "50 20 30 0", 30: "50 30 20 0", 70: "50 50 0 0"} {
		s := Balance{Capacity: 100, Live: 50, Reserved: reserved, Reclaimable: 30}.Shown()
		if got := fmt.Sprint(s.Live, s.Reserved, s.Reclaimable, s.Free); got != want {
			t.Errorf("with %d reserved: %s, want %s", reserved, got, want)
		}
	}
}

// The second disks of three nodes are 95% full, and the deleted volume v4 takes 60% of each.
func TestDeletedVolumeIsNotInTheWay(t *testing.T) {
	f := statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0))
	old := f.View().VolumeByName("v4")
	f.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: old.Id, PurgeAt: 1}}})
	var disks []*metapb.Disk
	for _, r := range f.Reports {
		d := proto.CloneOf(r.Disks[1])
		d.Node, d.Capacity, d.Available = r.Node, 100*gib, 5*gib
		disks, r.Contents[1].Details[old.Id].Charged = append(disks, d), 60*gib
	}
	a := accountOf(f.View(), disks, f.Reports...)
	if got, want := a.Total(), (Balance{Capacity: 300 * gib, Live: 105 * gib, Reclaimable: 180 * gib}); got != want {
		t.Errorf("the total is %+v, want %+v", got, want)
	}
	if got := a.Capacity(old.Policy, "") / gib; got != 52 {
		t.Errorf("%d GiB can be preallocated, want 52", got)
	}
	writer := f.View().VolumeByName("v3")
	for size, fits := range map[int64]bool{60 * gib: true, 61 * gib: false} {
		if err := a.Admit(writer, Need{Unplaced: size}, Requested); (err == nil) != fits {
			t.Errorf("a load of %s: %v", block.FormatSize(size), err)
		}
	}
	if d := a.ForPlacement(a.topology, writer, []block.GroupIndex{0}).Disks[0]; placement.AboveHighWater(d) {
		t.Error("a volume would leave its disks because of a deleted one")
	}
}

func TestFirstLoadNeedsRoomForAnExtent(t *testing.T) {
	s := statetest.New(t)
	s.AddNode("n1", statetest.Disk(1))
	vol := &metapb.Volume{Id: statetest.VolumeID(0).String(), Policy: &metapb.Policy{Replicas: 1}}
	for available, fits := range map[int64]bool{block.DefaultExtentSize: true, block.DefaultExtentSize - 1: false} {
		d := proto.CloneOf(s.View().Disks()[0])
		d.Capacity, d.Available = 4*block.DefaultExtentSize, available
		if err := accountOf(s.View(), []*metapb.Disk{d}).Admit(vol, Need{Unplaced: 1 << 20}, Requested); (err == nil) != fits {
			t.Errorf("with %d bytes free: %v", available, err)
		}
	}
}

func TestExtentGroupIsNotSplit(t *testing.T) {
	s := statetest.New(t)
	for n := range byte(3) {
		d := statetest.Disk(n)
		d.Capacity, d.Available = 100<<20, 100<<20
		s.AddNode(fmt.Sprint("n", n), d)
	}
	a := accountOf(s.View(), s.View().Disks())
	for replicas := uint32(1); replicas <= 3; replicas++ {
		if got := a.Capacity(&metapb.Policy{Replicas: replicas}, "") >> 20; got != 87 {
			t.Errorf("%d MiB fit with %d replicas, want 87", got, replicas)
		}
	}
}

// The disks of three nodes have 500, 200 and 100 of 1,000 MiB free.
func TestAdmissionAgreesWithPlacement(t *testing.T) {
	s := statetest.New(t)
	for n, free := range []int64{500, 200, 100} {
		d := statetest.Disk(byte(n))
		d.Capacity, d.Available = 1000<<20, free<<20
		s.AddNode(fmt.Sprint("n", n), d)
	}
	a := accountOf(s.View(), s.View().Disks())
	for replicas, want := range map[uint32]int{1: 1, 2: 2} {
		vol := &metapb.Volume{Id: statetest.VolumeID(0).String(), WantedSize: 150 << 20, Policy: &metapb.Policy{Replicas: replicas, Preallocate: new(true)}}
		if good := slices.DeleteFunc(a.ForPlacement(a.topology, vol, []block.GroupIndex{0}).Disks, placement.AboveHighWater); len(good) != want {
			t.Errorf("%d disks qualify for %d replicas, want %d", len(good), replicas, want)
		}
	}
	s.View().Node("n0").Cordoned = true
	if got := a.Capacity(&metapb.Policy{Replicas: 1}, "") >> 20; got != 79 {
		t.Errorf("%d MiB fit beside a cordoned node, want 79", got)
	}
}

func BenchmarkSurvey(b *testing.B) {
	for _, volumes := range []int{10_000, 100_000} {
		f, usage := statetest.NewFleet(b, volumes/100, volumes, time.Unix(1e9, 0)), new(liveness.Usage)
		for _, r := range f.Reports {
			usage.Apply(f.View(), r)
		}
		for _, vol := range f.View().Volumes(metadata.Position{}, 0) {
			vol.Released = vol.Snapshot
		}
		b.Run(fmt.Sprint(volumes), func(b *testing.B) {
			for b.Loop() {
				NewSurvey(f.View(), usage, func(*metadata.View, *metapb.Disk) bool { return true })
			}
		})
	}
}
