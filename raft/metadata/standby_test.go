package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	standbyOpens = "takeover v1 members=(d1:in:b1/p1/i1)"
	gib          = 1 << 30
)

// standbyLab has the standby v1, named db, whose loader is n1. Backup N is of moment N, and has
// N GiB.
type standbyLab struct{ revertLab }

func newStandby(interval time.Duration) *metapb.Command {
	load := &metapb.Load{Target: "offsite", Standby: &metapb.Standby{SourceId: "source", SourceName: "db", Interval: int64(interval)}}
	policy := (&metapb.Policy{}).WithDefaults(&metapb.InitCluster{DefaultReplicas: 1})
	return &metapb.Command{Level: Level, Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: id("v1"), Name: "db", Size: gib, Policy: policy, Load: load}}}
}

func newStandbyLab(t *testing.T) standbyLab {
	l := standbyLab{revertLab{&script{newChecked(t)}, t}}
	l.do("init", "node n1 rack=r1 disks=d1:100GiB")
	l.must(newStandby(time.Minute))
	l.steps("BEGIN")
	return l
}

// step applies a line of a script, or "STEP [BACKUP [SNAPSHOT]]".
func (l standbyLab) step(line string) Result {
	l.test.Helper()
	words := append(strings.Fields(line), "0", "v0")
	step, ok := metapb.UpdateLoadRequest_Step_value[words[0]]
	if !ok {
		return l.try(line)
	}
	n, v := int64(words[1][0]-'0'), l.db()
	c := &metapb.UpdateLoadRequest{
		VolumeId: v.Id, Step: metapb.UpdateLoadRequest_Step(step), Loader: "n1", Replaces: v.Load.Loader,
		Round: &metapb.StandbyRound{Backup: fmt.Sprint("b", n), TakenAt: n, Size: n * gib}, CacheEpoch: v.Standby().GetApplying().GetCacheEpoch(),
	}
	if len(words) > 4 {
		c.SnapshotId = id(words[2])
	}
	return l.apply(&metapb.Command{Level: Level, Kind: &metapb.Command_UpdateLoad{UpdateLoad: c}})
}

// steps also requires that repeating a step of the load changes nothing.
func (l standbyLab) steps(lines ...string) {
	l.test.Helper()
	for _, line := range lines {
		l.fails(line, nil, "")
		if verb := strings.Fields(line)[0]; verb == strings.ToUpper(verb) {
			if r := l.step(line); r.Err != nil || r.Changed {
				l.test.Fatalf("%s, repeated: changed %t, %v", line, r.Changed, r.Err)
			}
		}
	}
}

func (l standbyLab) fails(line string, sentinel error, says string) {
	l.test.Helper()
	if err := l.step(line).Err; !errors.Is(err, sentinel) || !strings.Contains(fmt.Sprint(err), says) {
		l.test.Fatalf("%s: got %v, want %v with %q", line, err, sentinel, says)
	}
}

// applyFirst applies backup 1, into the snapshot v2.
func (l standbyLab) applyFirst() standbyLab {
	l.test.Helper()
	l.steps("ROUND 1", "attach a1 v1 node=n1", "grant v1", standbyOpens, "commit v1 runs=(0:d1)", "detach v1 a1", "confirm-detach v1 a1",
		"SNAPSHOT 1 v2", "take-cut v1 v2", "finish-cut v1 v2", "COMMIT 1 v2", "grant v2", "takeover v2 members=(d1:in:b1/p1/i1)")
	return l
}

// secondRound applies backup 2, into the snapshot v3.
var secondRound = []string{
	"ROUND 2", "confirm-size v1 size=2GiB", "attach a2 v1 node=n1", "detach v1 a2", "confirm-detach v1 a2",
	"SNAPSHOT 2 v3", "take-cut v1 v3", "finish-cut v1 v3", "COMMIT 2 v3",
}

func (l standbyLab) wantSnapshots(n int) {
	l.test.Helper()
	if got := l.View().Snapshots(); got != n {
		l.test.Fatalf("there are %d snapshots, want %d", got, n)
	}
}

func TestStandbyPromotesToItsAppliedBackupAfterAnyStep(t *testing.T) {
	for n := range len(secondRound) + 1 {
		l := newStandbyLab(t).applyFirst()
		l.steps(secondRound[:n]...)
		l.fails("PROMOTE", block.ErrPrecondition, "still following")
		l.steps("STOP")
		l.fails("BEGIN", block.ErrStale, "promotion")
		l.fails("COMMIT 2 v3", block.ErrStale, "promotion")
		if len(l.db().attachments) > 0 {
			l.fails("PROMOTE", block.ErrPrecondition, "still following")
			l.steps("detach v1 a2", "confirm-detach v1 a2")
		}
		l.steps("PROMOTE", "STOP")
		l.wantSnapshots(1)
		v, midway, size := l.db(), n > 0 && n < len(secondRound), int64(1+n/len(secondRound))*gib
		if v.Loading() || v.reverting() != midway || midway && v.Revert.SnapshotId != id("v2") || v.Size != size || v.WantedSize != size {
			t.Fatalf("after %d steps, the promoted volume is %v", n, v.Volume)
		}
		if midway {
			l.fails("attach a3 v1", block.ErrUnavailable, "being reverted")
			l.steps("take-cut v2 v1 as=9", "finish-cut v2 v1")
		}
		l.steps("attach a3 v1")
		if r := l.step("PROMOTE"); r.Err != nil || r.Changed {
			t.Errorf("a repeated promotion: changed %t, %v", r.Changed, r.Err)
		}
	}
}

func TestStandbyRefusals(t *testing.T) {
	l := standbyLab{revertLab{&script{newChecked(t)}, t}}
	l.do("init", "node n1 rack=r1 disks=d1:100GiB")
	if err := l.apply(newStandby(0)).Err; !errors.Is(err, block.ErrInvalid) {
		t.Errorf("without an interval: %v", err)
	}

	l = newStandbyLab(t)
	l.fails("STOP", block.ErrPrecondition, "has not applied a whole backup")
	l.applyFirst()
	for _, line := range []string{"attach a2 v1 node=n1", "attach a2 v1 node=n2", "resize v1 size=3GiB", "cut v5 of=v1 name=x snapshot", "revert v1 v2"} {
		l.fails(line, block.ErrPrecondition, "is a standby")
	}
	l.fails("delete v2", block.ErrInUse, "has applied")
	l.fails("FINISH", block.ErrInvalid, "is a standby")
	l.fails("RELEASE", block.ErrPrecondition, "no quorum recovery")
	l.fails("ROUND 1", block.ErrPrecondition, "not newer")
	l.steps(secondRound[:3]...)
	l.fails("SNAPSHOT 2 v3", block.ErrInUse, "attached")
	l.steps(secondRound[3:6]...)
	l.fails("attach a4 v1 node=n1", block.ErrPrecondition, "is a standby")
	l.fails("COMMIT 2 v3", block.ErrUnavailable, "still being created")
	l.must(newStandby(time.Minute)) // although it has grown
	l.steps("delete v1")
	l.wantSnapshots(0)
}

func TestStandbyOutlastsLostWrites(t *testing.T) {
	for _, n := range []int{0, 5, 8} {
		l := newStandbyLab(t).applyFirst()
		l.steps(secondRound[:n]...)
		l.steps("declare-lost v1 disks=(d1)", standbyOpens)
		if l.db().RevertsTo() != id("v2") {
			t.Errorf("after %d steps, a promotion would trust the volume", n)
		}
		if n > 0 {
			l.fails(secondRound[n], block.ErrCacheLost, "cache epoch")
		}
		if l.steps("ROUND 2"); l.db().Standby().Applying.Incremental {
			t.Errorf("after %d steps, the next round would trust the volume", n)
		}
		l.wantSnapshots(1)
	}
}

func TestRoundIsIncrementalUntilAnotherBackupWasBegun(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	for i, backup := range []int{2, 2, 3, 3, 2} {
		if l.steps(fmt.Sprint("ROUND ", backup)); l.db().Standby().Applying.Incremental != (i < 2) {
			t.Errorf("round %d is %v", i, l.db().Standby().Applying)
		}
	}
}

func TestStandbyKeepsASnapshotThatIsInUse(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	l.steps("attach a9 v2 read-only")
	l.steps(secondRound...)
	l.wantSnapshots(2)
	l.steps("detach v2 a9", "confirm-detach v2 a9", "ROUND 3")
	l.wantSnapshots(1)
}

func TestStandbyDecodesAfterAnyStep(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	for _, line := range secondRound {
		l.steps(line)
		var old bytes.Buffer
		testkit.Check(t, Encode(&old, l.View()))
		if _, err := Decode(&old); err != nil {
			t.Errorf("after %s: %v", line, err)
		}
	}
}

func TestDamagedStandbyComparesItsOwnData(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	l.loseBlock()
	if l.steps("ROUND 2"); l.db().Standby().Applying.Incremental {
		t.Error("the round would keep the lost block")
	}
}

func TestStandbyAppliesAgainAfterALossInItsSnapshot(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	l.steps("declare-lost v2 disks=(d1)") // an in-sync replica has lost nothing
	if l.db().Standby().Applied == nil {
		t.Fatal("the standby forgot an intact snapshot")
	}
	d := &draft{View: *l.View().own()}
	snapshot, _ := d.find(id("v2"))
	snapshot = snapshot.annotated()
	replica := proto.CloneOf(snapshot.records[0])
	replica.RolledBack = true
	snapshot.setReplica(replica)
	d.store(snapshot)
	l.Restore(&d.View)
	l.steps("declare-lost v2 disks=(d1)")
	l.fails("STOP", block.ErrPrecondition, "has not applied a whole backup")
	if l.steps("ROUND 1"); l.db().Standby().Applying.Incremental {
		t.Error("the round would build on the lost one")
	}
}

func TestRecoverySuspendsAStandby(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	l.steps(secondRound[:2]...)
	v, err := NewEpoch(l.View(), Epoch{Number: 1, Keep: []string{"n1"}})
	testkit.Check(t, err)
	l.Restore(v)
	l.next = v.Index() + 1
	open := &metapb.RecoveryCommand_Open{Version: l.db().Version, Size: 2 * gib, Description: []byte(l.db().Description())}
	l.must(&metapb.Command{Level: Level, Kind: &metapb.Command_Recovery{Recovery: &metapb.RecoveryCommand{VolumeId: id("v1"), Step: &metapb.RecoveryCommand_Open_{Open: open}}}})
	for _, line := range []string{"BEGIN", "ROUND 3", "STOP", "PROMOTE"} {
		l.fails(line, block.ErrPrecondition, "may hold newer data")
	}
	if l.steps("RELEASE", "PROMOTE"); l.db().Revert != nil || l.db().Loading() {
		t.Errorf("the released standby is %v", l.db().Volume)
	}
}

// Every state and transition of a random walk is checked against the invariants.
func TestStandbysKeepTheInvariants(t *testing.T) {
	lines := append([]string{"BEGIN", "ROUND 3", "FAIL", "delete v2", "delete v3", "cut v6 of=v2 name=y", "delete v6", "declare-lost v1 disks=(d1)", standbyOpens}, secondRound...)
	for seed := range uint64(20) {
		l, rng := newStandbyLab(t).applyFirst(), rand.New(rand.NewPCG(seed, 0))
		for _, line := range secondRound {
			l.step(lines[rng.IntN(len(lines))])
			l.step(line)
		}
		for _, line := range []string{standbyOpens, "STOP", "detach v1 a2", "confirm-detach v1 a2"} {
			l.step(line)
		}
		l.steps("PROMOTE")
	}
}
