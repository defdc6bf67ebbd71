package metadata

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestReadmissionAcceptsDirectories(t *testing.T) {
	for _, row := range []struct {
		registered, retired, offered string
		awaits, accepted             bool
	}{
		{"a", "old", "a", false, true},
		{"a", "old", "b", false, false},
		{"", "old", "b", false, true},
		{"a", "a", "b", true, true},
		{"a", "a", "a", true, false},
		{"", "", "", true, true}, // an old server names no directory
	} {
		n := &metapb.Node{Directory: row.registered, Readmission: &metapb.Readmission{Retired: []string{row.retired}}}
		if row.awaits {
			n.Readmission.Stage = metapb.Readmission_AWAITS_SERVER
		}
		if err := CheckDirectory(n, row.offered); (err == nil) != row.accepted || errors.Is(err, block.ErrInUse) == row.accepted {
			t.Errorf("%+v: %v", row, err)
		}
	}
}

func TestReadmissionRetiresOnce(t *testing.T) {
	d := &draft{View: *newRevertLab(t).View(), rules: Level}
	process := d.Node("n3").Process
	for _, row := range []struct {
		name, process string
		err           error
		retired       int
	}{{"n9", process, block.ErrNotFound, 0}, {"n3", "earlier", block.ErrUnavailable, 0}, {"n3", process, nil, 1}, {"n3", process, nil, 1}} {
		err := d.readmitNode(&metapb.ReadmitNode{Name: row.name, Process: row.process})
		if r := d.Node("n3").Readmission; !errors.Is(err, row.err) || len(r.GetRetired()) != row.retired || len(d.emitted) != row.retired {
			t.Errorf("%+v: got %v, with {%v} and the events %v", row, err, r, d.emitted)
		}
	}
}

// Node n3 registers with or without its disk.
func TestReadmissionRemembersTheLatestDirectories(t *testing.T) {
	d := &draft{View: *newRevertLab(t).View(), rules: Level}
	var want []string
	for i := range maxRetired + 1 {
		d.Node("n3").Directory = fmt.Sprint("directory ", i)
		want = append(want, d.Node("n3").Directory)
		testkit.Check(t, d.readmitNode(&metapb.ReadmitNode{Name: "n3", Process: d.Node("n3").Process}))
		d.Node("n3").Readmission = readmissionAfter(readmissionAfter(d.Node("n3").Readmission))
	}
	if got := d.Node("n3").Readmission.Retired; !slices.Equal(got, want[1:]) {
		t.Errorf("the retired directories are %q", got)
	}
}

func TestReadmissionLosesDisks(t *testing.T) {
	const server, disks = metapb.Readmission_AWAITS_SERVER, metapb.Readmission_AWAITS_DISKS
	v, d3 := newRevertLab(t).View(), block.DiskID{UUID: testkit.Must(block.ParseUUID(id("d3")))}
	for _, row := range []struct {
		stage, next           metapb.Readmission_Stage
		listed, wasLost, lost bool
		events                []string
	}{
		{stage: server, next: disks},
		{stage: disks, listed: true},
		{stage: disks, lost: true, events: []string{DiskLost, DiskFailed}},
		{stage: disks, wasLost: true, lost: true, events: []string{DiskFailed}},
		{events: []string{DiskFailed}},
	} {
		d, before := &draft{View: *v, rules: Level}, &metapb.Node{Readmission: &metapb.Readmission{Stage: row.stage}}
		d.Disk(d3).Lost = row.wasLost
		d.dropUnlistedDisks("n3", before, map[block.DiskID]bool{d3: row.listed})
		var events []string
		for _, e := range d.emitted {
			events = append(events, e.Type)
		}
		if next := readmissionAfter(before.Readmission).Stage; next != row.next || d.Disk(d3).Lost != row.lost || !slices.Equal(events, row.events) {
			t.Errorf("%+v: got the stage %v, the disk {%v} and the events %v", row, next, d.Disk(d3), events)
		}
	}
}

// A new disk appears at /new of node n3, where an old one of type "gold" was.
func TestSuccessorInheritsTheType(t *testing.T) {
	v := newRevertLab(t).View()
	for _, row := range []struct {
		name  string
		edit  func(old, successor *metapb.Disk)
		added *metapb.AddDisk
		level rules
		want  string
	}{
		{name: "after a readmission", want: "gold"},
		{name: "with disk add", added: &metapb.AddDisk{}, want: "gold"},
		{name: "in a swap", edit: func(old, _ *metapb.Disk) { old.Removed, old.Swapping = true, true }, want: "gold"},
		{name: "with a type of its own", added: &metapb.AddDisk{Type: "bronze"}, want: "bronze"},
		{name: "with disk replace --type auto", edit: func(old, _ *metapb.Disk) { old.Removed, old.Swapping = true, true }, added: &metapb.AddDisk{}},
		{name: "after a removal", edit: func(old, _ *metapb.Disk) { old.Removed = true }},
		{name: "other hardware", edit: func(_, successor *metapb.Disk) { successor.ReportedType = "hdd" }},
		{name: "another place", edit: func(_, successor *metapb.Disk) { successor.Path = "/other" }},
		{name: "another node", edit: func(old, _ *metapb.Disk) { old.Location.Node = "n2" }},
		{name: "at level 12", level: 12},
	} {
		d := &draft{View: *v, rules: cmp.Or(row.level, Level)}
		old := &metapb.Disk{Id: id("d8"), Path: "/new", State: metapb.Disk_FAILED, AssignedType: "gold", Location: &metapb.DiskLocation{Node: "n3"}}
		successor := &metapb.Disk{Id: id("d9"), Path: "/new", State: metapb.Disk_ONLINE, Location: &metapb.DiskLocation{Node: "n3"}}
		if row.edit != nil {
			row.edit(old, successor)
		}
		d.setDisk(testkit.Must(parseDisk(old.Id)), old)
		if row.added != nil {
			testkit.Check(t, d.addDisk(&metapb.AddDisk{DiskId: successor.Id, Node: "n3", Path: "/new", Type: row.added.Type}))
		}
		testkit.Check(t, d.putDisks(&metapb.PutDisks{Node: "n3", Disks: []*metapb.Disk{successor}}))
		if got := d.Disk(testkit.Must(parseDisk(successor.Id))).AssignedType; got != row.want {
			t.Errorf("%s: the type is %q, want %q", row.name, got, row.want)
		}
	}
}
