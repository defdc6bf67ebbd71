package metadata

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func claimNamed(name string) *metapb.Claim { return &metapb.Claim{Namespace: "shop", Name: name} }

func assignOf(v string, claim *metapb.Claim) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Assign{Assign: &metapb.AssignVolumeRequest{VolumeId: id(v), Claim: claim}}})
}

func forced(c *metapb.Command) *metapb.Command {
	c.GetUndo().GetAssign().Force = true
	return c
}

// binding reports a claim as the controller would, at the volume's present version.
func (l revertLab) binding(v, claim, uid string) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: &metapb.RecordClaimRequest{
		VolumeId: id(v), Version: l.View().Volume(volumeID(v)).Version, Claim: claimNamed(claim), Uid: uid, Temporary: claim == "prime",
	}}})
}

func (l revertLab) bind(v, claim, uid string) {
	l.test.Helper()
	l.once(l.binding(v, claim, uid))
}

// hasClaims compares the claims of all volumes that have or had one.
func (l revertLab) hasClaims(want string) {
	l.test.Helper()
	var got []string
	for v := range values(l.View().volumes) {
		s, line := v.ClaimState, named(v.Id)+" "+v.Claim.GetName()
		for _, flag := range []struct {
			set  bool
			word string
		}{
			{s.GetFormer() != nil, "had " + s.GetFormer().GetName()}, {v.awaitsClaim(), " waits"}, {s.GetGiven() != nil, " given"},
			{s.GetTemporary(), " temporary"}, {v.deleted(), " deleted"},
		} {
			if flag.set {
				line += flag.word
			}
		}
		if v.Namespace() != "" {
			got = append(got, line)
		}
	}
	if got := strings.Join(got, ", "); got != want {
		l.test.Fatalf("the claims are %q, want %q", got, want)
	}
}

func TestClaimFollowsItsBinding(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	before := l.View().Volume(volumeID("v5"))
	l.bind("v5", "orders", "first")
	l.hasClaims("v5 orders")
	if now := l.View().Volume(volumeID("v5")); now.Version != before.Version || now.Description() != before.Description() {
		t.Error("confirming a claim costs the replicas a sync")
	}

	// The claim is deleted, its volume is retained, and a populator fills the next one.
	l.bind("v1", "prime", "of the populator")
	l.hasClaims("v1 prime given temporary, v5 orders")
	outdated := l.binding("v1", "prime", "of the populator")
	l.bind("v1", "orders", "second")
	l.hasClaims("v1 orders given, v5 had orders")
	l.rejects(outdated, block.ErrStale)
	if v, _ := metapb.ParseDescription(volumeID("v5"), l.View().Volume(volumeID("v5")).Description()); !v.GetClaimState().GetDisplaced() {
		t.Errorf("the disks describe the displaced volume as %v", v)
	}

	// An operator returns to the retained volume.
	l.bind("v5", "orders", "third")
	l.hasClaims("v1 had orders given, v5 orders given")

	// The controller of another Kubernetes cluster insists on a claim of the same name.
	l.bind("v1", "orders", "second")
	l.hasClaims("v1 orders given, v5 orders given")
}

// Velero's data mover fills a claim in its own namespace.
func TestPolicyCoversAVolumeThatMovesIntoItsNamespace(t *testing.T) {
	l := newRevertLab(t)
	policy := &metapb.SetBackupPolicyRequest{Namespace: "shop", Changes: &metapb.Policy{BackupSchedule: "1h"}}
	l.once(&metapb.Command{Level: Level, Kind: &metapb.Command_SetBackupPolicy{SetBackupPolicy: policy}})
	for _, namespace := range []string{"velero", "shop", "blog"} {
		c := l.binding("v1", "orders", namespace)
		c.GetUndo().GetRecordClaim().Claim.Namespace = namespace
		l.once(c)
		if got := l.View().Schedule(l.db().Volume, metapb.ScheduleKind_SCHEDULE_BACKUP).Schedule; (got != "") != (namespace == "shop") {
			t.Errorf("in namespace %s, the volume has the schedule %q", namespace, got)
		}
	}
}

func TestNewVolumeOfAClaimLeavesThoseThatMayReturn(t *testing.T) {
	l := newRevertLab(t)
	for _, v := range []string{"v5", "v6", "v7", "v8"} {
		l.createForClaim(v)
	}
	l.once(softDeleteOf("v5"), softDeleteOf("v6"), undeleteOf("v6"))
	l.bind("v8", "orders", "new")
	l.hasClaims("v5 orders deleted, v6 orders waits, v7 had orders, v8 orders")
	l.bind("v5", "orders", "old") // a late report
	l.hasClaims("v5 orders deleted, v6 orders waits, v7 had orders, v8 orders")
	l.once(rebindAs("new", false))
	l.hasClaims("v5 orders deleted, v6 orders given, v7 had orders, v8 had orders")
}

func TestStandbyKeepsTheClaimOfItsSource(t *testing.T) {
	l := newRevertLab(t)
	c := &metapb.CreateVolume{Id: id("v6"), Name: "v6", Size: gib, Policy: l.db().Policy, Claim: ordersClaim, Load: &metapb.Load{
		Target: "default", Standby: &metapb.Standby{SourceId: id("v1"), SourceName: "db", Interval: 60e9},
	}}
	l.once(&metapb.Command{Level: Level, Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	l.bind("v1", "orders", "uid")
	l.hasClaims("v1 orders given, v6 orders")
	l.rejects(assignOf("v6", ordersClaim), block.ErrPrecondition)
	l.edit("v6").Load.Finished = true
	if err := l.View().Try(assignOf("v6", ordersClaim)).Err; err != nil {
		t.Errorf("assigning a promoted standby: %v", err)
	}
	if v, _ := l.View().Try(l.binding("v6", "orders", "static")).Value.(*metapb.Volume); v.GetClaimState().GetGiven() == nil {
		t.Errorf("a promoted standby is bound as %v", v)
	}
}

func TestAssignedVolumeWaitsForItsClaim(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	l.rejects(assignOf("v3", ordersClaim), block.ErrReadOnly)
	l.rejects(assignOf("v1", claimNamed("")), block.ErrInvalid)
	l.once(assignOf("v1", claimNamed("mistyped")), assignOf("v1", ordersClaim))
	l.hasClaims("v1 orders waits, v5 orders")
	l.rejects(forced(assignOf("v5", ordersClaim)), block.ErrInUse)
	l.once(assignOf("v1", nil))
	l.hasClaims("v1 had orders, v5 orders")
	l.rejects(rebindAs("new", false), block.ErrNotFound)

	for _, claim := range []*metapb.Claim{nil, ordersClaim, claimNamed("users")} {
		l.rejects(assignOf("v5", claim), block.ErrInUse)
	}
	l.bind("v5", "orders", "uid")
	l.once(forced(assignOf("v5", claimNamed("users"))))
	l.hasClaims("v1 had orders, v5 users waits")
	l.bind("v5", "orders", "uid") // its PersistentVolume exists after all
	l.hasClaims("v1 had orders, v5 orders given")
}

// An attachment does not tell which claim the PersistentVolume has.
func TestOnlyABindingTakesAClaimOver(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	l.once(assignOf("v1", ordersClaim))
	l.do("consumer worker rack=r1", "attach a3 v1 node=worker")
	l.hasClaims("v1 orders, v5 orders")
	l.rejects(forced(assignOf("v1", claimNamed("users"))), block.ErrInUse)

	l.createForClaim("v6")
	l.once(forced(assignOf("v6", ordersClaim)))
	l.bind("v6", "orders", "of a static volume")
	l.hasClaims("v1 had orders, v5 had orders, v6 orders given")
	l.bind("v5", "orders", "in another cluster")
	l.hasClaims("v1 had orders, v5 orders, v6 had orders given")
	l.rejects(assignOf("v6", claimNamed("users")), block.ErrInUse) // it may be retained
}

func TestUndeleteRevivesOnlyALastingClaim(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	l.once(softDeleteOf("v1"), softDeleteOf("v5"))
	l.bind("v1", "prime", "uid") // its last state arrives after the deletion
	renamed := undeleteOf("v5")
	renamed.GetUndo().GetUndelete().Name = "inspect"
	l.once(undeleteOf("v1"), renamed)
	l.hasClaims("v1 had prime given temporary, v5 had orders")
	l.once(assignOf("v1", ordersClaim))
}

func TestReplayOfLevel11KeepsClaims(t *testing.T) {
	s := prepared(t)
	at11 := func(c *metapb.Command) *metapb.Command { c.Level = 11; return c }
	for _, v := range []string{"v5", "v6", "v7"} {
		c := at11(create(v, v, gib))
		c.GetCreateVolume().Claim = ordersClaim
		s.must(c)
	}
	renamed := undeleteOf("v6")
	renamed.GetUndo().GetUndelete().Name = "inspect"
	for _, c := range []*metapb.Command{softDeleteOf("v5"), softDeleteOf("v6"), undeleteOf("v5"), renamed, rebindAs("new", false)} {
		s.must(at11(c))
	}
	l := revertLab{&script{s}, t}
	l.hasClaims("v5 orders, v6 orders, v7 orders")
}

func TestRecoveryLearnsClaimsAndUndeletesFromTheDisks(t *testing.T) {
	for name, c := range map[string]struct {
		recorded, want, claims string
		given                  uint64
	}{
		"undeleted and rebound": {"pvc-2", "pvc-2", "v1 users given", 1 << 20},
		"its name is taken":     {"b", "b." + id("v1")[:8], "v1 orders given", 1},
		"undeleted for a look":  {"look", "look", "v1 had orders given", 0},
		"deleted again":         {"pvc-2" + deletedLabel + id("v1")[:8], "a" + deletedLabel + id("v1")[:8], "v1 users given deleted", 1 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			l := revertLab{&script{prepared(t, "a", "b")}, t}
			l.bind("v1", "orders", "uid")
			l.once(softDeleteOf("v1"))
			l.recover("n1")
			newer := described("v1", c.recorded, 0)
			newer.Claim, newer.ClaimState = claimNamed("users"), &metapb.ClaimState{Given: &metapb.Position{Index: c.given}}
			if c.given == 0 {
				newer.Claim, newer.ClaimState = nil, &metapb.ClaimState{Given: l.View().Volume(volumeID("v1")).ClaimState.Given, Former: ordersClaim}
			}
			open := opening(l.View(), "v1", newer)
			open.Level = Level
			l.must(open)
			l.hasClaims(c.claims)
			if got := l.View().Volume(volumeID("v1")).Name; got != c.want {
				t.Errorf("the volume is called %q, want %q", got, c.want)
			}
		})
	}
}
