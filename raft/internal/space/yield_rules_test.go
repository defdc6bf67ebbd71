package space

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// yieldCase has a deleted volume with replicas on three disks. Tests edit the state in place.
type yieldCase struct {
	*statetest.Fleet
	id    block.VolumeID
	disks []*metapb.Disk // the last one has no replica of it
}

func newYieldCase(t *testing.T) *yieldCase {
	c := &yieldCase{Fleet: statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0)), id: statetest.VolumeID(4)}
	c.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: c.id.String(), PurgeAt: math.MaxInt64}}})
	for _, m := range c.View().Replicas(c.id) {
		c.disks = append(c.disks, query.Disk(c.View(), m.GetDiskId()))
	}
	all := c.View().Disks()
	c.disks = append(c.disks, all[slices.IndexFunc(all, func(d *metapb.Disk) bool { return !slices.Contains(c.disks, d) })])
	return c
}

func (c *yieldCase) account() *Account { return accountOf(c.View(), c.View().Disks(), c.Reports...) }

func (c *yieldCase) item(kind Kind, disk int) Item {
	return Item{Kind: kind, Volume: c.View().Volume(c.id), Disk: c.disks[disk].Id, Images: []string{c.id.String()}}
}

func TestYieldRulesPreferTheFullerDisk(t *testing.T) {
	for name, row := range map[string]struct {
		chosen, other     Kind
		from, to          int // disks
		fuller            int64
		unusable, replace bool
	}{
		"the other is fuller":       {SurplusReplica, SurplusReplica, 0, 1, 1 << 30, false, true},
		"it is as full":             {SurplusReplica, SurplusReplica, 0, 1, 0, false, false},
		"it is unusable":            {SurplusReplica, SurplusReplica, 0, 1, 1 << 30, true, false},
		"it has a last copy":        {SurplusReplica, LastReplica, 0, 1, 1 << 30, false, false},
		"a last copy was chosen":    {LastReplica, SurplusReplica, 0, 1, 1 << 30, false, false},
		"it has other groups":       {SurplusReplica, SurplusReplica, 0, 3, 1 << 30, false, false},
		"the chosen one has others": {SurplusReplica, SurplusReplica, 3, 1, 1 << 30, false, false},
	} {
		c := newYieldCase(t)
		a, from, to := c.account(), c.disks[row.from], c.disks[row.to]
		to.Capacity, to.Available, a.usable[to.Id] = from.Capacity, from.Available-row.fuller, !row.unusable
		a.byVolume[c.id.String()] = []Item{c.item(row.other, row.to)}
		if got := a.fullestFirst(from, []Item{c.item(row.chosen, row.from)}); (got[0].Disk == to.Id) != row.replace {
			t.Errorf("%s: the other replica yields: %t", name, !row.replace)
		}
	}
}

func TestYieldRulesNeedTrustedFigures(t *testing.T) {
	c := newYieldCase(t)
	a, d := c.account(), c.disks[0]
	d.Available = 0
	need := Need{Disks: map[string]int64{d.Id: 1}}
	if got := a.Shortage(d, Need{}); got != 0 {
		t.Errorf("work that does not need the disk lacks %d bytes on it", got)
	}
	for _, usable := range []bool{true, false} {
		a.usable[d.Id] = usable
		if (a.Shortage(d, need) > 0) != usable || (a.Lower(d, Used(d)-1) != nil) != usable {
			t.Errorf("usable: %t; the shortage is %d, and these yield: %v", usable, a.Shortage(d, need), a.Lower(d, Used(d)-1))
		}
	}
}

func TestYieldRulesSpareOnlyWhatIsNotNeeded(t *testing.T) {
	if got := choose([]Item{{Bytes: 1}, {Bytes: 1}, {Bytes: 3}}, 4); len(got) != 2 {
		t.Errorf("these yield: %v", got)
	}
}

// The first disk is unusable, so its replica yields only if another one remains.
func TestYieldRulesForAnEvacuation(t *testing.T) {
	for name, row := range map[string]struct {
		others func(*metapb.Disk)
		yields int
	}{
		"the others work":  {func(*metapb.Disk) {}, 1},
		"they have failed": {func(d *metapb.Disk) { d.State = metapb.Disk_FAILED }, 0},
		"they are lost":    {func(d *metapb.Disk) { d.Lost = true }, 0},
	} {
		c := newYieldCase(t)
		a, d := c.account(), c.disks[0]
		row.others(c.disks[1])
		row.others(c.disks[2])
		d.Lost, d.Node, a.usable[d.Id] = true, "", false
		a.items[a.fileSystems[d.Id]] = []Item{c.item(LastReplica, 0), c.item(SurplusReplica, 1)} // as if both shared a file system
		if got := a.Obstructing(d, []block.VolumeID{c.id}); len(got) != row.yields {
			t.Errorf("%s: these yield: %v", name, got)
		}
	}
}

func TestYieldRulesOfAnItem(t *testing.T) {
	c := newYieldCase(t)
	for kind, disks := range map[Kind]int{SurplusReplica: 1, LastReplica: 3} {
		it := c.item(kind, 0)
		if got := c.account().FreedWith(it); len(got) != disks {
			t.Errorf("a %v frees %v", kind, got)
		}
		if it.Images = append(it.Images, "snapshot"); !it.Covers(func(id string) bool { return id == "snapshot" }) {
			t.Errorf("a %v does not cover its snapshot", kind)
		}
	}
}

// The volume needs its first disk. Its snapshot does not, since it has other replicas in sync.
func TestYieldRulesNeedADiskForAnyImage(t *testing.T) {
	c := newYieldCase(t)
	other := statetest.VolumeID(5)
	c.AddClone(3, 5, true)
	disk := c.View().Replicas(other)[0].GetDiskId()
	for _, m := range c.View().ReplicaRecords(statetest.VolumeID(3)) {
		m.RolledBack = m.DiskId != disk
	}
	if !c.account().needed([]string{statetest.VolumeID(3).String(), other.String()}, func(string) bool { return true })[disk] {
		t.Error("the disk is not needed")
	}
}

// The clone v5 was created at the time 10, and its source v3 and a snapshot at the time 0.
func TestYieldRulesForTemporaryClones(t *testing.T) {
	for name, row := range map[string]struct {
		change    func(source *metapb.Volume)
		deletedAt int64
		want      bool
	}{
		"it is short-lived":        {func(*metapb.Volume) {}, 11, true},
		"the clock went back":      {func(*metapb.Volume) {}, 9, false},
		"its relative is no older": {func(source *metapb.Volume) { source.CreatedAt = 10 }, 11, false},
		"only a snapshot is older": {func(source *metapb.Volume) { source.CreatedAt = 20 }, 11, false},
	} {
		c := newYieldCase(t)
		c.AddClone(3, 5, false)
		c.AddClone(3, 6, true)
		c.View().Volume(statetest.VolumeID(6)).CreatedAt = 0
		clone, source := c.View().Volume(statetest.VolumeID(5)), c.View().Volume(statetest.VolumeID(3))
		clone.CreatedAt, source.CreatedAt = 10, 0
		if row.change(source); Temporary(c.View(), clone, row.deletedAt) != row.want {
			t.Errorf("%s: it is temporary: %t", name, !row.want)
		}
		if Temporary(c.View(), source, source.CreatedAt) {
			t.Errorf("%s: the original is temporary", name)
		}
	}
}

func TestYieldRulesLowerAPreallocationByWhatIsLent(t *testing.T) {
	c := newYieldCase(t)
	a, it := c.account(), c.item(LastReplica, 0)
	a.reserve(it.Volume, Need{Disks: map[string]int64{it.Disk: 5}}, forReplica)
	it.lent = 3
	if (finder{Survey: a.Survey}).add(it); a.Certain(c.disks[0]).Reserved != 2 {
		t.Errorf("the balance is %+v", a.Certain(c.disks[0]))
	}
}

// An unusable disk has room only for what it holds already, or if no other disks could do.
func TestRoomOfAnUnusableDisk(t *testing.T) {
	for _, row := range []struct {
		replicas uint32
		holds    int64
		counts   bool
	}{{1, 0, false}, {1, 1, true}, {4, 0, true}} {
		c := newYieldCase(t)
		a, id := c.account(), c.disks[0].Id
		a.usable[id] = false
		rooms := a.rooms(&metapb.Policy{Replicas: row.replicas}, "", 1, func(*metapb.Disk) int64 { return row.holds })
		if slices.ContainsFunc(rooms.Disks, func(d *metapb.Disk) bool { return d.Id == id }) != row.counts {
			t.Errorf("%+v: the disk counts: %t", row, !row.counts)
		}
	}
}

// A purge gives the blocks of v4 to a clone only if no other clone shares them.
func TestYieldRulesLendOnlyToASoleClone(t *testing.T) {
	for _, clones := range [][]int{{5}, {5, 6}} {
		f, source := statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0)), statetest.VolumeID(4)
		disk := f.View().Replicas(source)[0].GetDiskId()
		for _, i := range clones {
			f.AddClone(4, i, false)
		}
		for created, i := range append([]int{4}, clones...) {
			f.View().Volume(statetest.VolumeID(i)).CreatedAt = int64(created)
		}
		for _, r := range f.Reports {
			for _, c := range r.Contents {
				if c.DiskId == disk {
					c.Used, c.Details = map[string]int64{source.String(): 10}, map[string]*metapb.ImageUsage{source.String(): {Charged: 10}}
					for n, i := range clones { // the later one shares less
						id := statetest.VolumeID(i).String()
						c.Used[id], c.Details[id] = 10, &metapb.ImageUsage{Charged: 9, Exclusive: int64(5 + 4*n)}
					}
				}
			}
		}
		a := accountOf(f.View(), f.View().Disks(), f.Reports...)
		got := finder{a.Survey, map[block.VolumeID]sharing{}}.sharingOf(source)
		if (got.borrowed[disk] > 0) != (len(clones) == 1) {
			t.Errorf("the clones %v borrow %d bytes", clones, got.borrowed[disk])
		}
	}
}
