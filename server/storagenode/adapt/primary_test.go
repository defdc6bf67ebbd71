package adapt

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Migration fields reach the primary, and are not sent back in its commands.
func TestMoves(t *testing.T) {
	disk := block.DiskID{UUID: block.NewUUID()}
	m, err := Map(&metapb.VolumeMap{
		Volume:  &metapb.Volume{Id: block.NewUUID().String()},
		Members: []*metapb.Member{{DiskId: disk.String(), State: metapb.Member_IN, AdmittedGeneration: 7, MovedGeneration: 5, Leaving: true, Leftover: true}},
	})
	want := core.Membership{Disk: disk, In: true, Admitted: 7, Moved: 5, Leftover: true}
	if err != nil || len(m.Members) != 1 || m.Members[0] != want {
		t.Fatalf("%+v, %v", m.Members, err)
	}
	move := core.MoveRun{Run: core.Run{Index: 3, Disks: []block.DiskID{disk}}, Members: m.Members}
	c := ProposeRequest(core.Fence{}, move).GetMoveRun()
	if got := c.Members[0]; got.AdmittedGeneration != 7 || got.MovedGeneration != 0 || got.Leaving || got.Leftover {
		t.Errorf("the command has %v", got)
	}
	if c.Run.Index != 3 || len(c.Run.Disks) != 1 || c.Run.Disks[0] != disk.String() {
		t.Errorf("the command moves %v", c.Run)
	}
}

// A pending clone reaches the primary with every field that its replicas need.
func TestCuts(t *testing.T) {
	id := block.VolumeID{UUID: block.NewUUID()}
	m := &metapb.VolumeMap{
		Volume: &metapb.Volume{Id: block.NewUUID().String()},
		Cuts:   []*metapb.Cut{{Volume: &metapb.Volume{Id: id.String(), Name: "snap", Size: 8192}, Generation: 3}},
	}
	got, err := Map(m)
	want := core.PendingCut{Volume: id, Name: "snap", Size: 8192, Generation: 3, Description: m.Cuts[0].Volume.Description()}
	if err != nil || len(got.Cuts) != 1 || got.Cuts[0] != want || !got.Waits() {
		t.Errorf("%+v, %v", got.Cuts, err)
	}
	m.Cuts[0].Volume.Id = "nonsense"
	if _, err := Map(m); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("no id: %v", err)
	}
}
