package metadata

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// newReplicaLab has the volume v1, with extent group 0 on d1, d2 and d3. Disk d4 has a replica
// record but no groups, and d5 is unused.
func newReplicaLab(t *testing.T) revertLab {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init")
	for n := 1; n <= 5; n++ {
		l.do(fmt.Sprintf("node n%d rack=r%[1]d disks=d%[1]d:100GiB", n))
	}
	l.do("create v1 name=db replicas=3", "grant v1",
		"takeover v1 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3, d4:in:b1/p1/i4)", "commit v1 runs=(0:d1:d2:d3)")
	return l
}

func failDisk(n int) string { return fmt.Sprintf("disks n%d disks=d%[1]d:100GiB:FAILED", n) }

func removalOf(disk string, swap bool) *metapb.Command {
	return &metapb.Command{Level: Level, Kind: &metapb.Command_RemoveDisk{RemoveDisk: &metapb.RemoveDisk{DiskId: id(disk), Swap: swap}}}
}

func TestDiskRemovalRules(t *testing.T) {
	const drain, last, recovery = "gabion disk drain", "no working disk has in sync", "quorum recovery"
	recovering := func(l revertLab) { l.View().epoch = 1; closing("v1")(l) }
	for name, c := range map[string]struct {
		change       func(revertLab)
		disk         string
		remove, swap string // the refusals
	}{
		"it is unused":                {given(), "d5", "", ""},
		"it is a member without data": {given(), "d4", "", ""},
		"it is drained":               {given("mark drained d5"), "d5", "", ""},
		"its id is invalid":           {given(), "nonsense", "invalid", "invalid"},
		"it has a replica":            {given(), "d1", drain, ""},
		"it has failed":               {given(failDisk(1)), "d1", "", ""},
		"it is lost":                  {given("mark lost d1"), "d1", "", ""},
		"the others are out":          {given("leave v1 d2", "leave v1 d3"), "d1", drain, last},
		"one other works":             {given(failDisk(1), failDisk(2)), "d1", "", ""},
		"all have failed":             {given(failDisk(1), failDisk(2), failDisk(3)), "d1", last, last},
		"all are lost":                {given("mark lost d1 d2 d3"), "d1", last, last},
		"a recovery may need it":      {recovering, "d5", recovery, recovery},
		"a recovery cannot read it":   {func(l revertLab) { l.do(failDisk(5)); recovering(l) }, "d5", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			l := newReplicaLab(t)
			c.change(l)
			for swap, refusal := range map[bool]string{false: c.remove, true: c.swap} {
				after, r := l.View().step(l.View().Index()+1, removalOf(c.disk, swap))
				removed := slices.ContainsFunc(after.Disks(), func(d *metapb.Disk) bool {
					return d.Removed && d.Node == "" && !d.Drained && d.Swapping == swap && (d.Location != nil) == swap
				})
				if removed != (refusal == "") || !strings.Contains(fmt.Sprint(r.Err), refusal) {
					t.Errorf("with swap %t: removed %t, %v; want the refusal %q", swap, removed, r.Err, refusal)
				}
			}
		})
	}
}

func TestDiskRemovalCanBeRepeated(t *testing.T) {
	l := newReplicaLab(t)
	l.View().Disks()[4].Location = &metapb.DiskLocation{Node: "n5", Managed: true}
	for i, c := range []struct {
		disk          string
		swap, changes bool
	}{{"d9", true, false}, {"d5", true, true}, {"d5", true, false}, {"d5", false, true}, {"d5", false, false}} {
		if r := l.apply(removalOf(c.disk, c.swap)); r.Err != nil || r.Changed != c.changes || (len(r.Events) > 0) != (i == 1) {
			t.Errorf("%+v: %+v", c, r)
		}
	}
	if !l.View().Disks()[4].Location.Managed {
		t.Error("the swap has forgotten where the disk was")
	}
}

func TestNodeRemovalRules(t *testing.T) {
	for name, c := range map[string]struct {
		change func(revertLab)
		node   string
		err    error
	}{
		"it is unused":                {given(), "5", nil},
		"it is a member without data": {given(), "4", nil},
		"it has a replica":            {given(), "3", block.ErrInUse},
		"its replica is out":          {given("leave v1 d3"), "3", block.ErrInUse},
		"its disk is lost":            {given("mark lost d3"), "3", block.ErrInUse},
		"its volume can be undeleted": {func(l revertLab) { l.once(softDeleteOf("v1")) }, "3", block.ErrInUse},
		"its volume is gone":          {given("delete v1"), "3", nil},
		"it has a snapshot":           {given("cut v2 of=v1 name=s snapshot", "take-cut v1 v2", "finish-cut v1 v2", "delete v1"), "3", block.ErrInUse},
		"it has a pending snapshot":   {given("set v1 replicas=2", "cut v2 of=v1 name=s snapshot", "take-cut v1 v2", "drop v1 d3 runs=0"), "3", nil},
	} {
		t.Run(name, func(t *testing.T) {
			l := newReplicaLab(t)
			c.change(l)
			holds := l.View().Holds(id("d" + c.node))
			l.refuses("remove n"+c.node, c.err, "")
			if stays := l.View().Node("n"+c.node) != nil; stays != (c.err != nil) || holds != stays {
				t.Errorf("the node stays: %t; its disk holds data: %t", stays, holds)
			}
		})
	}
}

// The leader may purge a deleted volume and try again. A live volume needs an operator.
func TestDiskRemovalNamesReclaimableVolumes(t *testing.T) {
	for _, deleted := range []bool{false, true} {
		l := newReplicaLab(t)
		if l.do(failDisk(1), failDisk(2), failDisk(3)); deleted {
			l.once(softDeleteOf("v1"))
		}
		err := l.View().Try(removalOf("d1", false)).Err
		if _, marked := errors.AsType[*reclaimableError](err); marked != deleted || !deleted && !strings.Contains(fmt.Sprint(err), id("v1")) {
			t.Errorf("deleted: %t; got %v", deleted, err)
		}
	}
}

func TestDropRulesSpareOtherGroups(t *testing.T) {
	l := newReplicaLab(t)
	l.do("create v2 name=large replicas=2 size=2GiB", "grant v2", "takeover v2 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)",
		"commit v2 runs=(0:d1:d2:d3, 1:d1:d2:d3)", "drop v2 d3 runs=1")
	for index, want := range []int{3, 2} {
		if group, _ := l.View().lookupText(id("v2")).extentGroups.Get(block.GroupIndex(index)); group.count() != want {
			t.Errorf("extent group %d has %d replicas, want %d", index, group.count(), want)
		}
	}
}

func TestDropRules(t *testing.T) {
	for name, c := range map[string]struct {
		wanted int
		change func(revertLab)
		disk   string
		err    error
		left   int
	}{
		"it is surplus":              {2, given(), "d3", nil, 2},
		"it is planned":              {2, given("plan v1 from=d3 runs=0"), "d3", nil, 2},
		"it is wanted":               {3, given(), "d3", block.ErrPrecondition, 3},
		"it is out, and wanted":      {3, given("leave v1 d3"), "d3", block.ErrPrecondition, 3},
		"it is out, like another":    {1, given("leave v1 d2", "leave v1 d3"), "d3", nil, 2},
		"another is out":             {1, given("leave v1 d2"), "d3", block.ErrPrecondition, 3},
		"another has failed":         {2, given(failDisk(2)), "d3", block.ErrPrecondition, 3},
		"another is lost":            {2, given("mark lost d2"), "d3", block.ErrPrecondition, 3},
		"it does not have the group": {3, given("leave v1 d2"), "d4", nil, 3},
		"it is no member":            {2, given(), "d5", block.ErrInvalid, 3},
	} {
		t.Run(name, func(t *testing.T) {
			l := newReplicaLab(t)
			l.do(fmt.Sprint("set v1 replicas=", c.wanted))
			c.change(l)
			l.refuses("drop v1 "+c.disk+" runs=0", c.err, "")
			group, _ := l.db().extentGroups.Get(0)
			if m := l.db().record(id(c.disk)); group.count() != c.left || (m.GetMovedGeneration() > 0) != (c.left < 3) {
				t.Errorf("%d replicas are left, want %d; the member is %v", group.count(), c.left, m)
			}
		})
	}
	l := newReplicaLab(t)
	for groups, want := range map[int]error{MaxPlannedExtentGroups: nil, MaxPlannedExtentGroups + 1: block.ErrTooLarge} {
		l.refuses("drop v1 d4 runs=(0"+strings.Repeat(", 0", groups-1)+")", want, "")
	}
}

func TestNodeRemovalAtOlderLevels(t *testing.T) {
	l := newReplicaLab(t)
	for _, c := range []struct {
		node  string
		level uint32
		err   error
	}{{"n4", 6, block.ErrInUse}, {"n4", 7, nil}, {"", 7, block.ErrInvalid}} {
		l.preview(&metapb.Command{Level: c.level, Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: c.node}}}, c.err)
	}
}

func TestNodeRemovalConfirmsNoDetachOfAVolumeWithData(t *testing.T) {
	l := newReplicaLab(t)
	if l.do("attach a1 v1", "grant v1 node=n5", "detach v1 a1", "remove n5"); len(l.db().attachments) != 1 {
		t.Error("the detach is complete, although the removed primary may still write")
	}
}

// An operator keeps only some replicas. The rows change the one on d2.
func TestDeclaredLossRules(t *testing.T) {
	const never, differ = "never had an in-sync replica", "may differ"
	for name, c := range map[string]struct {
		replica         *metapb.Replica
		clone, orphaned bool
		chosen, refusal string
	}{
		"both are in sync":      {replica: &metapb.Replica{State: metapb.Replica_IN, AdmittedGeneration: 1}, clone: true, chosen: "d1 d2"},
		"one is out":            {replica: &metapb.Replica{State: metapb.Replica_OUT, AdmittedGeneration: 1}, chosen: "d1 d2", refusal: differ},
		"one is rolled back":    {replica: &metapb.Replica{State: metapb.Replica_IN, AdmittedGeneration: 1, RolledBack: true}, chosen: "d1 d2", refusal: differ},
		"it was never admitted": {replica: &metapb.Replica{State: metapb.Replica_OUT}, chosen: "d2", refusal: never},
		"it missed the cloning": {replica: &metapb.Replica{State: metapb.Replica_OUT, AdmittedGeneration: 1}, clone: true, chosen: "d2", refusal: never},
		"it left a clone later": {replica: &metapb.Replica{State: metapb.Replica_OUT, AdmittedGeneration: 1, Incarnation: &metapb.Incarnation{}}, clone: true, chosen: "d2"},
		"its disk has no node":  {replica: &metapb.Replica{State: metapb.Replica_IN, AdmittedGeneration: 1}, orphaned: true, chosen: "d2", refusal: "belongs to no node"},
	} {
		l := newReplicaLab(t)
		if c.orphaned {
			l.once(removalOf("d2", true))
		}
		if c.replica.DiskId, l.db().records[1] = id("d2"), c.replica; c.clone {
			l.db().Source = &metapb.Source{VolumeId: id("v9")}
		}
		loss := &metapb.DeclareLost{VolumeId: id("v1"), Version: l.db().Version}
		for disk := range strings.FieldsSeq(c.chosen) {
			loss.Disks = append(loss.Disks, id(disk))
		}
		err := l.View().Try(&metapb.Command{Level: Level, Kind: &metapb.Command_DeclareLost{DeclareLost: loss}}).Err
		if (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("%s: got %v, want %q", name, err, c.refusal)
		}
	}
}
