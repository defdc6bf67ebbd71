package adapt

import (
	"errors"
	"reflect"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Migration fields reach the primary, and are not sent back in its commands.
func TestMoves(t *testing.T) {
	disk := block.DiskID{UUID: block.NewUUID()}
	m, err := Map(&metapb.VolumeMap{
		Volume:   &metapb.Volume{Id: block.NewUUID().String()},
		Replicas: []*metapb.Replica{{DiskId: disk.String(), State: metapb.Replica_IN, AdmittedGeneration: 7, MovedGeneration: 5, Leaving: true, Leftover: true}},
	})
	want := core.ReplicaRecord{Disk: disk, In: true, Admitted: 7, Moved: 5, Leftover: true}
	if err != nil || len(m.Replicas) != 1 || m.Replicas[0] != want {
		t.Fatalf("%+v, %v", m.Replicas, err)
	}
	move := core.MoveExtentGroup{ExtentGroups: []block.GroupIndex{3, 5}, Disks: []block.DiskID{disk}, Replicas: m.Replicas}
	c := ProposeRequest(core.Fence{}, move).GetMoveExtentGroup()
	if got := c.Replicas[0]; got.AdmittedGeneration != 7 || got.MovedGeneration != 0 || got.Leaving || got.Leftover {
		t.Errorf("the command has %v", got)
	}
	if c.ExtentGroup.Index != 3 || len(c.FurtherGroups) != 1 || c.FurtherGroups[0] != 5 || len(c.ExtentGroup.Disks) != 1 || c.ExtentGroup.Disks[0] != disk.String() {
		t.Errorf("the command moves %v", c.ExtentGroup)
	}
}

// A pending clone reaches the primary with every field that its replicas need.
func TestCuts(t *testing.T) {
	id := block.VolumeID{UUID: block.NewUUID()}
	m := &metapb.VolumeMap{
		Volume:        &metapb.Volume{Id: block.NewUUID().String()},
		PendingClones: []*metapb.PendingClone{{Volume: &metapb.Volume{Id: id.String(), Name: "snap", Size: 8192}, Generation: 3}},
	}
	got, err := Map(m)
	want := core.PendingClone{Volume: id, Name: "snap", Size: 8192, Generation: 3, Description: m.PendingClones[0].Volume.Description()}
	if err != nil || len(got.Clones) != 1 || !reflect.DeepEqual(got.Clones[0], want) || !got.Waits() {
		t.Errorf("%+v, %v", got.Clones, err)
	}
	m.PendingClones[0].Volume.Id = "nonsense"
	if _, err := Map(m); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("no id: %v", err)
	}
}
