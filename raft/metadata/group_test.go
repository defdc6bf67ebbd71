package metadata

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// groupLab has the volumes v1 and v2 with data on d1, and v3, which has no primary. The members of
// its group are v4, v5 and v6.
type groupLab struct{ revertLab }

func newGroupLab(t *testing.T) groupLab {
	l := groupLab{revertLab{&script{newChecked(t)}, t}}
	l.do("init", "node n1 disks=d1:100GiB", "node n2 disks=d2:100GiB", "create v1 name=db", "create v2 name=log", "create v3 name=blank")
	for _, v := range []string{"v1", "v2"} {
		l.do("grant "+v, "takeover "+v+" members=(d1:in:b1/p1/i1)", "commit "+v+" runs=(0:d1)")
	}
	testkit.Check(t, l.apply(groupOf("g", "v1", "v2", "v3")).Err)
	return l
}

func groupOf(name string, sources ...string) *metapb.Command {
	c := &metapb.CreateGroup{Id: id("c2"), Name: name}
	for i, source := range sources {
		c.Members = append(c.Members, &metapb.CreateGroup_Member{SourceId: id(source), SnapshotId: id(fmt.Sprint("v", 4+i)), Flush: &metapb.Flush{}})
	}
	return &metapb.Command{Level: Level, Kind: &metapb.Command_CreateGroup{CreateGroup: c}}
}

// take takes and finishes a source's member in an attempt.
func (l groupLab) take(source, member string, attempt int) {
	l.test.Helper()
	l.do(fmt.Sprintf("take-cut %s %s as=%d attempt=%[3]d", source, member, attempt), "finish-cut "+source+" "+member)
}

func (l groupLab) want(members int, pending bool) {
	l.test.Helper()
	group := l.View().Group("g")
	if len(group) != members || members > 0 && group[0].Source.Pending != pending {
		l.test.Fatalf("the group is %v; want %d members, pending %t", group, members, pending)
	}
	if l.snapshot() != "same true\n" {
		l.test.Fatal("the state does not survive its encoding")
	}
}

func TestGroupIsReadyOnlyWithOneAttempt(t *testing.T) {
	l := newGroupLab(t)
	l.refuses("finish-cut v1 v4", block.ErrPrecondition, "has not started")
	l.refuses("take-cut v1 v4", block.ErrInvalid, "need an attempt")
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 2)
	l.want(3, true)
	l.refuses("attach a1 v4 read-only", block.ErrUnavailable, "still being created")
	l.do("take-cut v1 v4 as=2 attempt=2", "finish-cut v2 v5")
	l.want(3, true)
	l.do("finish-cut v1 v4")
	l.want(3, false)
}

func TestBlankMemberThatGetsAPrimaryJoinsTheGroup(t *testing.T) {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.do("grant v3 node=n2")
	l.take("v2", "v5", 1)
	l.want(3, true)
	l.do("remove n2") // it has never held data after all
	l.want(3, false)
}

func TestGroupRefusals(t *testing.T) {
	l := newGroupLab(t)
	if r := l.apply(groupOf("g", "v3", "v1", "v2")); r.Err != nil || r.Changed {
		t.Errorf("the repeated command: changed %t, %v", r.Changed, r.Err)
	}
	l.do("delete v5") // the whole group, while it is pending
	l.want(0, false)
	l.do("resize v1 size=2GiB")

	l = newGroupLab(t)
	for says, c := range map[string]*metapb.Command{
		`is of volume "blank"`: groupOf("g", "v1", "v2"),
		"twice":                groupOf("h", "v1", "v1"),
		"1 to 64 volumes":      groupOf("h"),
		"name is empty":        groupOf("", "v1"),
		"no volume":            groupOf("h", "v9"),
	} {
		if err := l.apply(c).Err; !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("%v: got %v, want %q", c, err, says)
		}
	}
}

func TestGroupIsDeletedAsAWhole(t *testing.T) {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 1)
	l.refuses("delete v4", block.ErrInvalid, "only as a whole")
	l.do("delete v1", "attach a1 v5 read-only")
	l.refuses("delete v4 with-group", block.ErrInUse, "attached")
	l.want(3, false)
	l.do("detach v5 a1", "delete v4 with-group")
	l.want(0, false)
}

func TestRecoveryKeepsOnlyReadyGroups(t *testing.T) {
	l := newGroupLab(t)
	recovered := func() *View { return testkit.Must(NewEpoch(l.View(), Epoch{Number: 1})) }
	l.take("v1", "v4", 1)
	if v := recovered(); v.Group("g") != nil || v.VolumeByName("g-db") == nil {
		t.Errorf("a pending group has become %v", v.Group("g"))
	}
	l.take("v2", "v5", 1)
	s := New()
	s.Restore(recovered())
	if len(s.View().Group("g")) != 3 {
		t.Fatal("a ready group is gone")
	}
	lost := remove("v5")
	lost.Level = Level
	testkit.Check(t, errors.Join(s.Apply(s.View().Index()+1, lost).Err, Check(s.View())))
	if v := s.View(); v.Group("g") != nil || v.VolumeByName("g-db") == nil {
		t.Errorf("after the deletion of a closed member, the group is %v", v.Group("g"))
	}
}

func TestDeletingAMemberAloneDissolvesItsGroup(t *testing.T) {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 1)
	l.do("attach a1 v5 read-only")
	l.refuses("delete v5 dissolve", block.ErrInUse, "attached")
	l.want(3, false)
	l.do("delete v4 dissolve")
	l.want(0, false)
	if v := l.View(); v.VolumeByName("g-db") != nil || v.VolumeByName("g-log") == nil {
		t.Error("another snapshot than the named one was deleted")
	}
}

func TestPartialGroupCountsItsOmittedVolumes(t *testing.T) {
	l := newGroupLab(t)
	c := groupOf("h", "v3")
	c.GetCreateGroup().Members[0].SnapshotId, c.GetCreateGroup().Omitted = id("v7"), []string{"db"}
	l.must(c)
	if g := l.View().Group("h")[0].Source.Group; g.GetSize() != 2 {
		t.Errorf("a released client would take {%v} for whole", g)
	}
}
