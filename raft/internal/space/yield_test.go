package space

import (
	"math"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDeletedVolumeYieldsOneReplicaToADrain(t *testing.T) {
	f, id := statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0)), statetest.VolumeID(4)
	f.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id.String(), PurgeAt: math.MaxInt64}}})
	d := query.Disk(f.View(), f.View().Replicas(id)[0].GetDiskId())
	d.Drained = true
	items := accountOf(f.View(), f.View().Disks(), f.Reports...).Obstructing(d, []block.VolumeID{id})
	if len(items) == 0 || items[0].Kind != SurplusReplica {
		t.Errorf("these yield: %v", items)
	}
}

// Otherwise one volume's last replica could take the room that another has, and leave that one stuck.
func TestReplicaIsNotSpareIfTheOthersLeave(t *testing.T) {
	f, id := statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0)), statetest.VolumeID(4)
	f.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id.String(), PurgeAt: math.MaxInt64}}})
	disk := func(i int) *metapb.Disk { return query.Disk(f.View(), f.View().Replicas(id)[i].GetDiskId()) }
	spare := func() int64 { return accountOf(f.View(), f.View().Disks(), f.Reports...).Spare(disk(0)) }
	if disk(1).Drained = true; spare() == 0 {
		t.Error("the replica is needed, although another one stays")
	}
	f.View().Node(disk(2).Node).Departure = &metapb.Departure{Stage: metapb.Departure_STOPPING}
	if got := spare(); got != 0 {
		t.Errorf("%d bytes of the only replica that stays are spare", got)
	}
}
