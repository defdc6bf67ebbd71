package space

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const gib = 1 << 30

// Volume v0 has all its extent groups on the first disks of three nodes, and no other disk has room.
func TestOwedSpaceIsNotPromisedAgain(t *testing.T) {
	const spare = 10 * gib // on each of those disks, when v0 has all its space
	for name, c := range map[string]struct {
		thin, unreported bool
		owned, reserved  float64 // as parts of v0
	}{
		"nothing is allocated yet":    {reserved: 1},
		"half is allocated":           {owned: 0.5, reserved: 0.5},
		"all is allocated":            {owned: 1},
		"more than all is allocated":  {owned: 1.5},
		"the volume is thin":          {thin: true},
		"the disks have not reported": {unreported: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := statetest.NewFleet(t, 3, 1, time.Unix(1e9, 0))
			if !c.thin {
				change := &metapb.SetPolicy{VolumeId: statetest.VolumeID(0).String(), Changes: &metapb.Policy{Preallocate: new(true)}}
				f.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: change}})
			}
			v0 := f.View().VolumeByName("v0")
			part := func(p float64) int64 { return int64(p * float64(v0.Size)) }
			var disks []*metapb.Disk
			for _, r := range f.Reports {
				d := proto.CloneOf(query.Disk(f.View(), r.Disks[0].Id))
				d.Capacity, d.Available = 1000*gib, 120*gib+part(c.reserved)+spare
				disks, r.Contents[0].Used[v0.Id], r.Contents[0].Details = append(disks, d), part(c.owned), nil
				if c.unreported {
					r.Contents = nil
				}
			}
			a := accountOf(f.View(), disks, f.Reports...)
			for size, want := range map[int64]error{spare - gib: nil, spare + gib: block.ErrNoSpace} {
				created := &metapb.Volume{Id: statetest.VolumeID(1).String(), WantedSize: size, Policy: v0.Wanted()}
				if err := a.AdmitPreallocation(created); !errors.Is(err, want) {
					t.Errorf("a new volume of %s: got %v, want %v", block.FormatSize(size), err, want)
				}
				if fits := a.Capacity(v0.Wanted(), ""); (size <= fits) != (want == nil) {
					t.Errorf("the capacity is %s", block.FormatSize(fits))
				}
				grown := proto.CloneOf(v0)
				grown.WantedSize = part(c.owned+c.reserved) + size
				if err := a.AdmitPreallocation(grown); !c.thin && !errors.Is(err, want) {
					t.Errorf("resizing v0 to %s: got %v, want %v", block.FormatSize(grown.WantedSize), err, want)
				}
			}
		})
	}
}

func TestSharesEndWithTheVolume(t *testing.T) {
	f := statetest.NewFleet(t, 3, 1, time.Unix(1e9, 0))
	vol := f.View().Volume(statetest.VolumeID(0))
	vol.Size, vol.WantedSize = vol.Size-4096, vol.WantedSize-4096
	if got := Shares(f.View(), vol); got.Unplaced != 0 {
		t.Errorf("a volume whose last extent group is partial has the shares %+v", got)
	}
}

// A preallocated volume of 20 GiB has no extent groups yet. The only disk has room for 35.2 GiB.
func TestUnplacedVolumesCompeteForTheirDisks(t *testing.T) {
	for name, c := range map[string]struct {
		theirs, ours, disk string // types
		confined, lost     bool
		fits               int64 // whole GiB, after the checksums
	}{
		"no types":                  {fits: 15},
		"the same type":             {theirs: "ssd", ours: "ssd", disk: "ssd", fits: 15},
		"only theirs has a type":    {theirs: "ssd", disk: "ssd", fits: 15},
		"only ours has a type":      {ours: "ssd", disk: "ssd", fits: 15},
		"different types":           {theirs: "hdd", ours: "ssd", disk: "ssd", fits: 35},
		"confined to the rack":      {confined: true, fits: 15},
		"the disk has another type": {ours: "ssd", disk: "hdd"},
		"the disk is lost":          {lost: true},
	} {
		s, disk := statetest.New(t), statetest.Disk(1)
		disk.ReportedType = c.theirs
		s.AddNode("n1")
		s.AddNode("n1", disk) // types need the level that the first call has announced
		policy := &metapb.Policy{Preallocate: new(true), DiskType: c.theirs}
		create := &metapb.CreateVolume{Id: statetest.VolumeID(0).String(), Name: "v", Size: 20 * gib}
		if c.confined {
			policy.Access, policy.Spread, create.Rack = metapb.Policy_SAME_RACK, metapb.Policy_NODE, "rack-n1"
		}
		create.Policy = policy.WithDefaults(s.View().Cluster())
		s.Commit(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: create}})
		disk = proto.CloneOf(s.View().Disks()[0])
		disk.ReportedType, disk.Lost, disk.Capacity, disk.Available = c.disk, c.lost, 40*gib, 40*gib
		a := accountOf(s.View(), []*metapb.Disk{disk})
		ours := &metapb.Policy{Replicas: 1, DiskType: c.ours}
		if unplaced := a.unplaced(ours, ""); (len(unplaced.Racks) > 0) != c.confined {
			t.Errorf("%s: the promises are %v", name, unplaced)
		}
		if own := a.unplaced(ours, create.Id); len(own.Racks) > 0 || own.Free != (placement.Demand{}) {
			t.Errorf("%s: the volume competes with itself: %v", name, own)
		}
		if got := a.Capacity(ours, "") / gib; got != c.fits {
			t.Errorf("%s: %d GiB fit, want %d", name, got, c.fits)
		}
	}
}

func TestDiscardFreesWhatARunningBackupKeeps(t *testing.T) {
	for running, want := range map[bool]int64{false: 0, true: 11 * gib} {
		f := statetest.NewFleet(t, 3, 1, time.Unix(1e9, 0))
		f.AddClone(0, 1, true)
		vol, snapshot, content := f.View().VolumeByName("v0"), statetest.VolumeID(1).String(), f.Reports[0].Contents[0]
		content.Used = map[string]int64{vol.Id: 10 * gib, snapshot: 11 * gib}
		content.Details = map[string]*metapb.ImageUsage{vol.Id: {Charged: 10 * gib}, snapshot: {Charged: gib, Logged: true}}
		if running {
			vol.Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Running: &metapb.ScheduledJob{SnapshotId: snapshot}}}
		}
		freed, _ := accountOf(f.View(), nil, f.Reports[0]).discardable(vol)
		if got := freed.Disks[f.Reports[0].Disks[0].Id]; got != want {
			t.Errorf("the snapshot is that of a running backup: %t; a discard frees %d bytes, want %d", running, got, want)
		}
	}
}

func TestRestoreNeedsRoomWhereItsVolumeIsMoving(t *testing.T) {
	f := statetest.NewFleet(t, 4, 1, time.Unix(1e9, 0))
	vol, from, to := f.View().VolumeByName("v0"), f.Reports[0].Disks[0].Id, f.Reports[3].Disks[0].Id
	move := &metapb.VolumeMove{VolumeId: vol.Id, Move: &metapb.Move{FromDisk: from, ToDisk: to, ExtentGroups: []uint32{1}, Reason: metapb.Move_REBUILD}}
	f.Commit(&metapb.Command{Kind: &metapb.Command_PlanMoves{PlanMoves: &metapb.PlanMoves{Moves: []*metapb.VolumeMove{move}}}})
	if need := (Writes{0: 1, 1: 2}).NeedWithMove(f.View(), vol); need.Disks[from] != 3 || need.Disks[to] != 2 {
		t.Errorf("it needs %d bytes on the source and %d on the target", need.Disks[from], need.Disks[to])
	}
}
