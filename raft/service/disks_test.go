package service

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) removeDisk(d *metapb.Disk) error {
	_, err := w.RemoveDisk(w.t.Context(), &metapb.RemoveDiskRequest{Disk: d.Id})
	return err
}

func TestRemoveDiskKeepsDataAndRedundancy(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.serve(w.createReplicated("v", 2).Id, "n1", d[:2]...).commit(d[:2]...)
	if err := w.removeDisk(d[1]); !errors.Is(err, block.ErrInUse) {
		t.Errorf("removing a working replica: %v", err)
	}
	d[1].State = metapb.Disk_FAILED
	w.beat(d[1])
	w.clock.pass(time.Minute)
	if err := w.removeDisk(d[1]); !errors.Is(err, block.ErrInUse) {
		t.Errorf("removing a failed replica while the other one's server is down: %v", err)
	}
	w.beat(d[0])
	if err := errors.Join(w.removeDisk(d[1]), w.removeDisk(d[1])); err != nil {
		t.Errorf("removing a failed replica, twice: %v", err)
	}
	d[0].State = metapb.Disk_FAILED
	w.beat(d[0])
	last := &metapb.Command{Kind: &metapb.Command_RemoveDisk{RemoveDisk: &metapb.RemoveDisk{DiskId: d[0].Id}}}
	if _, err := w.service.store.propose(t.Context(), last); !errors.Is(err, block.ErrInUse) {
		t.Errorf("the state machine, on removing the last replica: %v", err)
	}
}

// The reply tells the operator that the disk can be unmounted, so a slow server must confirm it.
func TestRemoveDiskAsksASlowServer(t *testing.T) {
	t.Parallel()
	w, d, servers, _ := mates(t, 3)
	d[2].State = metapb.Disk_FAILED
	w.hear(d[2], servers[2])
	hold := make(chan struct{})
	servers[2].hold = hold
	time.AfterFunc(2*liveness.ProbeTimeout, func() { close(hold) })
	if err := w.removeDisk(d[2]); err == nil || !strings.Contains(err.Error(), "may stay open") {
		t.Errorf("the server did not close the disk, but the removal returned %v", err)
	}
}

func TestAnAllocationThatRacesWithARemovalFails(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	p := w.serve(w.createReplicated("v", 2).Id, "n1", d...)
	w.clock.pass(time.Minute) // so that the leader does not ask n2 to close the disk
	testkit.Check(t, w.removeDisk(d[1]))
	late := &metapb.PutDisks{Node: "n2", Disks: d[1:]}
	if _, err := w.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_PutDisks{PutDisks: late}}); err != nil {
		t.Fatal(err)
	}
	c := &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Disks: []string{d[0].Id, d[1].Id}}}}
	if err := p.propose(&metapb.ProposeRequest{Command: &metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: c}}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("allocating on a removed disk: %v", err)
	}
}

func TestTraitsAreStored(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	d := []*metapb.Disk{disk(1, 1<<30), disk(2, 1<<30), disk(3, 4<<30)}
	shared := &metapb.DiskTraits{Type: "ssd", FileSystem: "a"}
	traits := map[string]*metapb.DiskTraits{d[0].Id: shared, d[1].Id: shared, d[2].Id: {Type: "hdd", FileSystem: "b"}}
	testkit.Must(w.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: node("n1"), Disks: d, Traits: traits}))
	s := testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{}))
	got := fmt.Sprint(s.GetCapacity()>>30, " GiB")
	for _, c := range s.GetDiskTypes() {
		got += fmt.Sprintf(", %d on %d %q", c.Capacity>>30, c.Disks, c.Type)
	}
	if want := `5 GiB, 4 on 1 "hdd", 1 on 2 "ssd"`; got != want {
		t.Errorf("%s, want %s", got, want)
	}
	testkit.Must(w.Cordon(t.Context(), &metapb.CordonRequest{Node: "n1"}))
	says(t, w.status(), "node n1", "2 disks share a file system", "/disk1, /disk2")
	w.wantCauses("SharedFileSystem 0/0", "NodeCordoned 0/0")
}

func TestCrossingTheHighWaterMarkIsCommitted(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	for _, offset := range []int64{4096, -4096, 4096} {
		d[0].Available = d[0].Capacity/10 + offset
		if w.beat(d[0]); query.Disk(w.service.store.view(), d[0].Id).Available != d[0].Available {
			t.Errorf("%d bytes from the mark were not committed", offset)
		}
	}
}
