package metadata

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// served is a state with three volumes: v1 is attached, open and has two allocated extent groups,
// v2 is deleted, and v3 was never served.
func served(t failer) *checked {
	s := prepared(t, "alpha", "beta", "gamma")
	s.must(&metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: &metapb.Attachment{
		Id: id("a1"), VolumeId: id("v1"), Node: "k1", Token: []byte("0123456789abcdef")}}}})
	s.must(&metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: id("v1"), Size: 8 << 30}}})
	s.open("v1")
	s.must(allocation(s.View(), "v1", 0, 2))
	s.must(remove("v2"))
	return s
}

// alter returns a View in which volume v1 is changed.
func alter(v *View, change func(*volume)) *View {
	w := *v
	old, _ := v.volumes.Get(volumeID("v1"))
	next := *old
	next.Volume = proto.CloneOf(old.Volume)
	next.grant = proto.CloneOf(old.grant)
	next.records = []*metapb.Replica{proto.CloneOf(old.records[0])}
	next.attachments = []*metapb.Attachment{proto.CloneOf(old.attachments[0])}
	change(&next)
	w.volumes = v.volumes.Set(volumeID("v1"), &next)
	return &w
}

// TestCheckSeesWhatIsBroken breaks each invariant once.
func TestCheckSeesWhatIsBroken(t *testing.T) {
	good := served(t).View()
	testkit.Check(t, Check(good))
	with := func(change func(*View)) *View {
		w := *good
		change(&w)
		return &w
	}
	for name, v := range map[string]*View{
		"no cluster": with(func(v *View) { v.cluster = nil }),
		"a cluster without id": with(func(v *View) {
			v.cluster = &metapb.InitCluster{ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1}
		}),
		"a node that is up":       with(func(v *View) { v.nodes = v.nodes.Set("n1", &metapb.Node{Name: "n1", Rack: "r1", Up: true}) }),
		"a node under two names":  with(func(v *View) { v.nodes = v.nodes.Set("n2", &metapb.Node{Name: "n1", Rack: "r1"}) }),
		"a disk without number":   with(func(v *View) { v.numbered = nil }),
		"a disk of no node":       with(func(v *View) { v.nodes = v.nodes.Delete("n1") }),
		"a name too many":         with(func(v *View) { v.names = v.names.Set("delta", volumeID("v1")) }),
		"a name of another":       with(func(v *View) { v.names = v.names.Set("alpha", volumeID("v3")) }),
		"a living dead":           with(func(v *View) { v.tombstones = v.tombstones.Set(volumeID("v1"), 1) }),
		"a tombstone from ahead":  with(func(v *View) { v.tombstones = v.tombstones.Set(volumeID("v9"), 999) }),
		"demand":                  with(func(v *View) { v.totals.demand[1]++ }),
		"attachments":             with(func(v *View) { v.totals.attachments++ }),
		"an event from ahead":     with(func(v *View) { v.events.kept = []*metapb.Event{{Type: "Late", Index: 999}} }),
		"an event before its end": with(func(v *View) { v.events.forgotten = v.index }),
		"too many events":         with(func(v *View) { v.events.kept = make([]*metapb.Event, EventsKept+1) }),
		"a name of no volume":     alter(good, func(v *volume) { v.Name = "a\x00b" }),
		"size above wanted":       alter(good, func(v *volume) { v.Size = 16 << 30 }),
		"an odd size":             alter(good, func(v *volume) { v.Size = 4097 }),
		"half a policy":           alter(good, func(v *volume) { v.Policy = &metapb.Policy{Replicas: 1} }),
		"no version":              alter(good, func(v *volume) { v.Version = 0 }),
		"no cache epoch":          alter(good, func(v *volume) { v.CacheEpoch = 0 }),
		"generation of no grant":  alter(good, func(v *volume) { v.grant.Generation = 99 }),
		"two attachments":         alter(good, func(v *volume) { v.attachments = append(v.attachments, v.attachments[0]) }),
		"another's attachment":    alter(good, func(v *volume) { v.attachments[0].VolumeId = id("v3") }),
		"another token's digest":  alter(good, func(v *volume) { v.attachments[0].Token = []byte("fedcba9876543210") }),
		"nobody to revoke": alter(good, func(v *volume) {
			v.grant, v.extentGroups, v.records, v.Size, v.attachments[0].Revoking = nil, newExtentGroups(), nil, v.WantedSize, true
		}),
		"growth without a grant": alter(good, func(v *volume) { v.grant, v.extentGroups, v.records, v.Size = nil, newExtentGroups(), nil, 1<<30 }),
		"a member that is no disk": alter(good, func(v *volume) {
			v.records[0].DiskId = id("d9")
		}),
		"what is only told":                   alter(good, func(v *volume) { v.records[0].Leaving = true }),
		"a member without state":              alter(good, func(v *volume) { v.records[0].State = 0 }),
		"a member from ahead":                 alter(good, func(v *volume) { v.records[0].AdmittedGeneration = 9 }),
		"a member in that was never admitted": alter(good, func(v *volume) { v.records[0].AdmittedGeneration = 0 }),
		"members out of order":                alter(good, func(v *volume) { v.records = append(v.records, v.records[0]) }),
		"no member in":                        alter(good, func(v *volume) { v.records[0].State = metapb.Replica_OUT }),
		"a run without members":               alter(good, func(v *volume) { v.records = nil }),
		"a run beyond the end":                alter(good, func(v *volume) { v.extentGroups = v.extentGroups.Set(8, replicas{1}) }),
		"a run on nothing":                    alter(good, func(v *volume) { v.extentGroups = v.extentGroups.Set(2, replicas{}) }),
		"a run on a disk twice":               alter(good, func(v *volume) { v.Policy.Replicas = 2; v.extentGroups = newExtentGroups().Set(0, replicas{1, 1}) }),
	} {
		if err := Check(v); err == nil || !strings.Contains(err.Error(), "broken invariant") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestCheckTransitionSeesWhatWentBackwards.
func TestCheckTransitionSeesWhatWentBackwards(t *testing.T) {
	good := served(t).View()
	testkit.Check(t, checkTransition(good, good))
	with := func(change func(*View)) *View {
		w := *good
		change(&w)
		return &w
	}
	for name, v := range map[string]*View{
		"index":                  with(func(v *View) { v.index-- }),
		"cluster":                with(func(v *View) { v.cluster = &metapb.InitCluster{} }),
		"numbers":                with(func(v *View) { v.numbered = []block.DiskID{{UUID: block.NewUUID()}} }),
		"tombstones":             with(func(v *View) { v.tombstones = emptyView().tombstones }),
		"vanished":               with(func(v *View) { v.volumes = v.volumes.Delete(volumeID("v1")) }),
		"renamed":                alter(good, func(v *volume) { v.Name, v.Version = "omega", v.Version+1 }),
		"version":                alter(good, func(v *volume) { v.Version-- }),
		"epoch":                  alter(good, func(v *volume) { v.CacheEpoch, v.Version = 0, v.Version+1 }),
		"generation":             alter(good, func(v *volume) { v.grant.Generation--; v.Version++ }),
		"size":                   alter(good, func(v *volume) { v.Size -= 4096; v.Version++ }),
		"wanted":                 alter(good, func(v *volume) { v.WantedSize -= 4096; v.Version++ }),
		"closed":                 alter(good, func(v *volume) { v.grant.Opened = false; v.Version++ }),
		"member gone":            alter(good, func(v *volume) { v.records = nil; v.Version++ }),
		"member of before":       alter(good, func(v *volume) { v.records[0].AdmittedGeneration--; v.Version++ }),
		"unversioned member":     alter(good, func(v *volume) { v.records[0].State = metapb.Replica_OUT }),
		"unversioned attachment": alter(good, func(v *volume) { v.attachments = nil }),
		"unversioned birth":      alter(good, func(v *volume) { v.extentGroups = v.extentGroups.Set(5, replicas{1}) }),
		"unborn again":           alter(good, func(v *volume) { v.extentGroups = newExtentGroups(); v.Version++ }),
		"moved run":              alter(good, func(v *volume) { v.extentGroups = v.extentGroups.Set(0, replicas{1, 1}); v.Version++ }),
		"born on one node twice": alter(good, func(v *volume) { v.extentGroups = v.extentGroups.Set(5, replicas{1, 1}); v.Version++ }),
	} {
		if err := checkTransition(good, v); err == nil {
			t.Errorf("%s: nothing was seen", name)
		}
	}
}

// A valid migration moves an extent group to one other disk, which has a replica record, and is
// recorded for the old disk.
func TestCheckTransitionSeesWrongMoves(t *testing.T) {
	s := prepared(t)
	replica := func(disk string) *metapb.Replica {
		return &metapb.Replica{DiskId: id(disk), State: metapb.Replica_IN, AdmittedGeneration: 1, Incarnation: &metapb.Incarnation{Boot: id("b1"), Process: id("p1"), Instance: id("i1")}}
	}
	for i, disk := range []string{"d1", "d2", "d3"} {
		s.must(&metapb.Command{Level: Level, Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node:  &metapb.Node{Name: []string{"n1", "n2", "n3"}[i], Rack: "r1", Process: "p1", FeatureLevel: Level},
			Disks: []*metapb.Disk{{Id: id(disk), Capacity: 10 << 40, Available: 10 << 40, State: metapb.Disk_ONLINE}}}}})
	}
	c := create("v1", "alpha", 4<<30)
	c.GetCreateVolume().Policy.Replicas, c.GetCreateVolume().Policy.Durability = 2, metapb.Policy_FLUSH
	s.must(c)
	s.open("v1")
	s.must(fenced(s.View(), "v1", &metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{
		ExtentGroups: []*metapb.ExtentGroup{{Index: 0, Disks: []string{id("d1"), id("d2")}}, {Index: 1, Disks: []string{id("d1"), id("d2")}}}, Replicas: []*metapb.Replica{replica("d2")}}}}))
	from := s.View()
	move := fenced(from, "v1", &metapb.FencedCommand{Kind: &metapb.FencedCommand_MoveExtentGroup{MoveExtentGroup: &metapb.MoveExtentGroup{
		ExtentGroup: &metapb.ExtentGroup{Index: 0, Disks: []string{id("d3"), id("d2")}}, Replicas: []*metapb.Replica{replica("d3")}}}})
	move.Level = Level
	s.must(move) // checked, and right
	good, _ := s.View().volumes.Get(volumeID("v1"))
	for name, change := range map[string]func(v *volume){
		"two placements at once":    func(v *volume) { v.extentGroups = v.extentGroups.Set(1, replicas{1, 3}) },
		"two disks at once":         func(v *volume) { v.extentGroups = v.extentGroups.Set(0, replicas{3, 1}) },
		"nothing left over":         func(v *volume) { v.records[0].MovedGeneration = 0 },
		"to one that is out":        func(v *volume) { v.records[2].State = metapb.Replica_OUT },
		"to one of an older grant":  func(v *volume) { v.records[2].AdmittedGeneration = 0 },
		"dropped below the policy":  func(v *volume) { v.extentGroups = v.extentGroups.Set(0, replicas{2}) },
		"unconfirmed write-through": func(v *volume) { v.Policy.Durability = metapb.Policy_WRITE_THROUGH },
		"to no member":              func(v *volume) { v.records = v.records[:2] },
		"at the same version":       func(v *volume) { v.Version-- },
	} {
		w, next := *s.View(), *good
		next.Volume, next.records = proto.CloneOf(good.Volume), nil
		for _, m := range good.records {
			next.records = append(next.records, proto.CloneOf(m))
		}
		change(&next)
		w.volumes = w.volumes.Set(volumeID("v1"), &next)
		if err := checkTransition(from, &w); err == nil {
			t.Errorf("%s: nothing was seen", name)
		}
	}
}

// TestH77OldMap: a map says at which index it is true, and one from a grant's index has that grant.
func TestH77OldMap(t *testing.T) {
	s := served(t)
	old := s.View()
	s.open("v1")
	if g := old.Map(volumeID("v1")).Grant; g.Generation != 1 || !g.Opened {
		t.Errorf("the old map changed: %v", g)
	}
	m := s.View().Map(volumeID("v1"))
	if m.Index != s.next || m.Grant.Generation != 2 || len(m.ExtentGroups) != 2 || m.Volume.Version != old.Volume(volumeID("v1")).Version+2 {
		t.Errorf("the new map is %v", m)
	}
	if s.View().Map(volumeID("v2")) != nil {
		t.Error("a deleted volume has a map")
	}
}

// v4 is a pending clone of v1, and both volumes must record that.
func TestCheckSeesBrokenCuts(t *testing.T) {
	s := served(t)
	s.must(&metapb.Command{Level: Level, Kind: &metapb.Command_PutDisks{PutDisks: &metapb.PutDisks{Node: "n1", Disks: []*metapb.Disk{reflinked(s.View().Disks()[0])}}}})
	v1 := s.View().Volume(volumeID("v1"))
	s.must(&metapb.Command{Level: Level, Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id("v4"), Name: "snap", Source: v1.Id, Snapshot: true, Policy: v1.Policy, Rack: v1.Rack}}})
	good := s.View()
	made := func(change func(*volume)) *View {
		w := *good
		next, _ := good.volumes.Get(volumeID("v4"))
		next = next.changed()
		change(next)
		w.volumes = good.volumes.Set(next.id, next)
		return &w
	}
	for name, v := range map[string]*View{
		"the source does not know":   alter(good, func(v *volume) { v.PendingClones = nil }),
		"it is to be made twice":     alter(good, func(v *volume) { v.PendingClones = append(v.PendingClones, v.PendingClones[0]) }),
		"another is to be made":      alter(good, func(v *volume) { v.PendingClones = append(v.PendingClones, id("v3")) }),
		"it is done, and to be made": made(func(v *volume) { v.Source.Pending = false }),
		"it has no source":           made(func(v *volume) { v.Source = nil }),
		"it is its own ancestor":     made(func(v *volume) { v.Family = v.Id }),
		"it wants what it has":       made(func(v *volume) { v.WantedPolicy = v.Policy }),
		"it moves what it lacks": made(func(v *volume) {
			v.move = &metapb.Move{FromDisk: id("d1"), ExtentGroups: []uint32{0}, Reason: metapb.Move_POLICY}
		}),
		"it grows":      made(func(v *volume) { v.WantedSize *= 2 }),
		"it is smaller": made(func(v *volume) { v.Size, v.WantedSize = 1<<20, 1<<20 }),
		"it is served":  made(func(v *volume) { v.grant = &metapb.Grant{Generation: 1, Node: "n1", Opened: true} }),
	} {
		if err := Check(v); err == nil {
			t.Errorf("%s: nothing is broken", name)
		}
	}
	for name, v := range map[string]*View{
		"it is of another volume": made(func(v *volume) { v.Source.VolumeId = id("v3") }),
		"it is no snapshot":       made(func(v *volume) { v.Snapshot = false }),
	} {
		if err := checkTransition(good, v); err == nil {
			t.Errorf("%s: nothing is broken", name)
		}
	}
}

func reflinked(d *metapb.Disk) *metapb.Disk {
	d = proto.CloneOf(d)
	d.Reflink = true
	return d
}
