package metadata

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// revertLab has the volume v1 and its snapshots: v2 is blank, v3 has extent group 0 on d1 and d2, and
// v4 also has group 1 on d1 and d3, like v1. The volume was formatted after v2 and grew after v3.
type revertLab struct {
	*script
	test *testing.T
}

func newRevertLab(t *testing.T) revertLab {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init", "node n1 rack=r1 disks=d1:100GiB", "node n2 rack=r2 disks=d2:100GiB", "node n3 rack=r3 disks=d3:100GiB",
		"create v1 name=db replicas=2", "cut v2 of=v1 name=blank snapshot", "attach a1 v1", "format v1 a1 started",
		"grant v1", "takeover v1 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)", "commit v1 runs=(0:d1:d2)", "format v1 a1 done",
		"cut v3 of=v1 name=early snapshot", "take-cut v1 v3", "finish-cut v1 v3",
		"resize v1 size=2GiB", "confirm-size v1 size=2GiB", "commit v1 runs=(1:d1:d3)",
		"cut v4 of=v1 name=late snapshot", "take-cut v1 v4", "finish-cut v1 v4", "detach v1 a1", "confirm-detach v1 a1",
		"grant v3", "takeover v3 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2)",
		"grant v4", "takeover v4 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)")
	return l
}

// try applies a script line, which may also be "revert VOLUME SNAPSHOT [version=N]".
func (l revertLab) try(line string) Result {
	l.test.Helper()
	verb, list, err := datadriven.ParseLine(line)
	if err != nil {
		l.test.Fatal(err)
	}
	a := args{l.test, &datadriven.TestData{CmdArgs: list}}
	if verb != "revert" {
		return l.apply(l.command(verb, a))
	}
	version := a.num("version", int(l.View().Volume(volumeID(a.id(0))).GetVersion()))
	return l.apply(&metapb.Command{Level: uint32(a.num("level", Level)), Time: int64(l.next), Kind: &metapb.Command_RevertVolume{
		RevertVolume: &metapb.RevertVolume{VolumeId: a.id(0), SnapshotId: a.id(1), Version: uint64(version)}}})
}

func (l revertLab) do(lines ...string) {
	l.test.Helper()
	for _, line := range lines {
		l.refuses(line, nil, "")
	}
}

func (l revertLab) refuses(line string, sentinel error, says string) {
	l.test.Helper()
	if err := l.try(line).Err; !errors.Is(err, sentinel) || !strings.Contains(fmt.Sprint(err), says) {
		l.test.Fatalf("%s: got %v, want %v with %q", line, err, sentinel, says)
	}
}

func (l revertLab) db() *volume {
	v, _ := l.View().volumes.Get(volumeID("v1"))
	return v
}

func TestRevertKeepsTheVolumeAndReplacesItsData(t *testing.T) {
	l := newRevertLab(t)
	l.do("scrub v1", "resize v1 size=3GiB", "set v1 durability=write-through")
	before := l.db()
	request := fmt.Sprint("revert v1 v3 version=", before.Version)
	l.do(request, request)
	for _, line := range []string{"attach a2 v1", "grant v1", "resize v1 size=4GiB", "cut v5 of=v1 name=x snapshot", "scrub v1"} {
		l.refuses(line, block.ErrUnavailable, `being reverted to snapshot "early"`)
	}
	l.refuses("commit v1 runs=(2:d1:d2) generation=1", block.ErrStale, "generation")
	l.refuses("delete v3", block.ErrInUse, "being reverted")
	l.refuses("finish-cut v3 v1", block.ErrPrecondition, "has not started")
	l.refuses("take-cut v3 v1 as=2", block.ErrPrecondition, "higher generation")
	if pending := slices.Collect(l.View().Pending()); len(pending) > 0 {
		t.Errorf("the expiry of unfinished clones would delete %v", pending)
	}
	l.do("take-cut v3 v1 as=3")
	if l.snapshot() != "same true\n" {
		t.Error("the state does not survive its encoding")
	}
	l.do("finish-cut v3 v1")

	v := l.db()
	if v.pending() || v.Source != nil || v.Size != 3<<30 || v.CacheEpoch != before.CacheEpoch+1 || v.Format != metapb.Volume_DONE ||
		v.Policy.Durability != metapb.Policy_WRITE_THROUGH || v.Integrity.GetRunning() != nil || v.extentGroups.Len() != 1 {
		t.Errorf("the reverted volume is %v with %d runs", v.Volume, v.extentGroups.Len())
	}
	if m := v.record(id("d3")); !isOut(m) || m.MovedGeneration != 3 || !slices.Contains(slices.Collect(l.View().Unsettled()), v.id) {
		t.Errorf("no primary will clean the disk that the snapshot does not use: %v", m)
	}
	l.refuses("declare-lost v1 disks=(d1, d3)", block.ErrPrecondition, "never had an in-sync replica")
	l.do("delete v3", "attach a2 v1", "grant v1")
	if r := l.try(request); r.Err != nil || r.Changed {
		t.Errorf("the repeated request changed something: %t, %v", r.Changed, r.Err)
	}
}

func TestRevertRefusals(t *testing.T) {
	l := newRevertLab(t)
	l.do("create v5 name=other", "cut v6 of=v1 name=unfinished snapshot")
	l.refuses("revert v1 v3", block.ErrUnavailable, `"unfinished"`)
	l.refuses("revert v1 v6", block.ErrUnavailable, "still being created")
	l.do("delete v6")
	l.refuses("revert v1 v3 version=0", block.ErrInvalid, "version")
	l.refuses("revert v1 v3 version=1", block.ErrStale, "version")
	l.refuses("revert v1 v6", block.ErrNotFound, "deleted")
	l.refuses("revert v1 v5", block.ErrInvalid, "not a snapshot")
	l.refuses("revert v5 v3", block.ErrInvalid, "not a snapshot")
	l.refuses("revert v4 v3", block.ErrReadOnly, "is a snapshot")
	for says, hold := range map[string]*metapb.Volume{"loaded": {Load: &metapb.Load{Origin: "x"}}, "recovery": {Recovery: &metapb.VolumeRecovery{}}} {
		held := l.db().changed()
		held.Load, held.Recovery = hold.Load, hold.Recovery
		early, _ := l.View().volumes.Get(volumeID("v3"))
		if err := (&draft{View: *l.View()}).mayRevert(held, early); !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
	l.do("attach a2 v1", "detach v1 a2") // not confirmed
	l.refuses("revert v1 v3", block.ErrInUse, "detach it first")
}

func TestOnlyARevertToABlankSnapshotAllowsFormatting(t *testing.T) {
	l := newRevertLab(t)
	l.do("revert v1 v2", "attach a2 v1", "format v1 a2 started", "detach v1 a2", "grant v1", "takeover v1 members=(d1:out, d2:out, d3:out)", "confirm-detach v1 a2")
	l.do("revert v1 v4", "take-cut v4 v1 as=9", "finish-cut v4 v1", "attach a3 v1")
	if l.try("format v1 a3 started").Err == nil {
		t.Error("a volume with data may be formatted")
	}
}

func TestRevertCanBeReplacedOrDeleted(t *testing.T) {
	l := newRevertLab(t)
	l.do("revert v1 v3", "take-cut v3 v1 as=3", "revert v1 v4")
	l.refuses("finish-cut v3 v1", block.ErrPrecondition, "not a clone")
	l.do("delete v3", "delete v1", "delete v4")
}

// Every state and transition of a random walk is checked against the invariants.
func TestRevertsKeepTheInvariants(t *testing.T) {
	t.Parallel()
	lines := []string{
		"revert v1 v2", "revert v1 v3", "revert v1 v4", "take-cut v3 v1 as=NEXT", "take-cut v4 v1 as=NEXT", "finish-cut v3 v1", "finish-cut v4 v1",
		"take-cut v3 v1 as=NEXT", "take-cut v4 v1 as=NEXT", "finish-cut v3 v1", "finish-cut v4 v1",
		"grant v1", "takeover v1 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)", "commit v1 runs=(1:d2:d3)", "leave v3 d2", "leave v4 d3",
		"set v1 replicas=3", "set v1 replicas=2", "set v1 durability=write-through", "set v1 durability=flush", "scrub v1", "resize v1 size=3GiB",
		"cut v5 of=v1 name=x snapshot", "delete v5", "cut v6 of=v3 name=y", "delete v6", "mark drained d3", "mark kept d3",
	}
	finished := 0
	for seed := range uint64(5) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			l, rng := newRevertLab(t), rand.New(rand.NewPCG(seed, 0))
			for range 100 {
				was := l.db()
				l.try(strings.ReplaceAll(lines[rng.IntN(len(lines))], "NEXT", fmt.Sprint(was.grant.Generation+1)))
				if was.reverting() && !l.db().reverting() && l.db().extentGroups.Len() > 0 {
					finished++
				}
			}
		})
	}
	if finished == 0 {
		t.Error("no revert finished")
	}
}
