package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func snapshotOf(volume, name string) *metapb.CutVolumeRequest {
	return &metapb.CutVolumeRequest{Source: byName(volume), Volume: &metapb.CreateVolumeRequest{Name: name}, Snapshot: true}
}

// filled is a world with a volume db of which something was written, and its primary.
func filled(t *testing.T, config ...func(*Config)) (*world, *primary) {
	t.Helper()
	w, d := newWorld(t, config...), disk(1, 100*gib)
	w.register("n1", d)
	p := w.serve(w.create("db", gib).Id, "n1", d)
	p.commit(d)
	return w, p
}

// answer is what became of a create.
type answer struct {
	volume *metapb.Volume
	err    error
}

// creating makes a call that has to wait.
func (w *world) creating(ctx context.Context, in *metapb.CutVolumeRequest) <-chan answer {
	done := make(chan answer, 1)
	go func() {
		v, err := w.CutVolume(ctx, in)
		done <- answer{v, err}
	}()
	return done
}

// asked waits until the primary's map lists a pending clone.
func (p *primary) asked() *metapb.PendingClone {
	p.w.t.Helper()
	id, _ := metapb.ParseVolumeID("volume id", p.fence.VolumeId)
	ctx, cancel := context.WithTimeout(p.w.t.Context(), 20*time.Second)
	defer cancel()
	if _, err := p.w.service.store.machine.until(ctx, func(v *metadata.View) bool { return len(v.Map(id).GetPendingClones()) > 0 }); err != nil {
		p.w.t.Fatal("no volume is to be made: ", err)
	}
	return p.refresh().PendingClones[0]
}

func (p *primary) take(c *metapb.PendingClone) {
	p.w.t.Helper()
	p.must(&metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: c.Volume.Id, Generation: c.Generation + 1}})
}

func (p *primary) finish(c *metapb.PendingClone) {
	p.w.t.Helper()
	p.must(&metapb.ProposeRequest_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: c.Volume.Id}})
}

// B095: concurrent and repeated requests create one snapshot, and return once it is usable.
func TestB095OneSnapshot(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	var calls []<-chan answer
	for range 4 {
		calls = append(calls, w.creating(t.Context(), snapshotOf("db", "snap")))
	}
	clone := p.asked()
	p.take(clone)
	for _, c := range calls {
		select {
		case a := <-c:
			t.Fatalf("answered before it was made: %v", a)
		default:
		}
	}
	p.finish(clone)
	for _, c := range calls {
		if a := <-c; a.err != nil || a.volume.Id != clone.Volume.Id || a.volume.Source.Pending || a.volume.Source.TakenAt == 0 || !a.volume.Snapshot || a.volume.Size != gib {
			t.Errorf("%v, %v", a.volume, a.err)
		}
	}
	entries := w.index()
	for _, in := range []*metapb.CutVolumeRequest{snapshotOf("db", "snap"), {Source: byID(p.fence.VolumeId), Volume: &metapb.CreateVolumeRequest{Name: "snap"}, Snapshot: true}} {
		if v, err := w.CutVolume(t.Context(), in); err != nil || v.Id != clone.Volume.Id {
			t.Errorf("again: %v, %v", v, err)
		}
	}
	if got := w.index(); got != entries {
		t.Errorf("asking again made %d log entries", got-entries)
	}
	w.create("other", gib)
	if _, err := w.CutVolume(t.Context(), snapshotOf("other", "snap")); code(err) != codes.AlreadyExists {
		t.Errorf("the name with another source: %v", err)
	}
	// A retry succeeds even after the source is deleted.
	if _, err := w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}); err != nil {
		t.Fatal(err)
	}
	if v, err := w.CutVolume(t.Context(), snapshotOf("db", "snap")); err != nil || v.Id != clone.Volume.Id {
		t.Errorf("after its source: %v, %v", v, err)
	}
	if _, err := w.CutVolume(t.Context(), snapshotOf("db", "snap2")); code(err) != codes.NotFound {
		t.Errorf("of what is gone: %v", err)
	}
}

func TestCutRefusals(t *testing.T) {
	t.Parallel()
	w, _ := filled(t)
	w.registerIn("r2", "n2", disk(2, 100*gib))
	local, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "local", Size: gib, Policy: sameRack(1), Racks: []string{"r2"}})
	testkit.Check(t, err)
	for name, c := range map[string]struct {
		in   *metapb.CutVolumeRequest
		code codes.Code
		says string
	}{
		"no source":    {&metapb.CutVolumeRequest{Volume: &metapb.CreateVolumeRequest{Name: "x"}, Snapshot: true}, codes.InvalidArgument, "names no source volume"},
		"a size":       {&metapb.CutVolumeRequest{Source: byName("db"), Volume: &metapb.CreateVolumeRequest{Name: "x", Size: gib}, Snapshot: true}, codes.InvalidArgument, "inherits the size and policy"},
		"smaller":      {&metapb.CutVolumeRequest{Source: byName("db"), Volume: &metapb.CreateVolumeRequest{Name: "x", Size: gib / 2}}, codes.InvalidArgument, "has 1073741824"},
		"other copies": {&metapb.CutVolumeRequest{Source: byName("db"), Volume: &metapb.CreateVolumeRequest{Name: "x", Policy: &metapb.Policy{Replicas: 3}}}, codes.FailedPrecondition, "only 2 nodes"},
		"absent":       {snapshotOf("nothing", "x"), codes.NotFound, "nothing"},
		"another rack": {&metapb.CutVolumeRequest{Source: byID(local.Id), Volume: &metapb.CreateVolumeRequest{Name: "x", Racks: []string{"r9"}}}, codes.ResourceExhausted, `no such rack "r9"`},
	} {
		if _, err := w.CutVolume(t.Context(), c.in); code(err) != c.code || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if v, err := w.CutVolume(t.Context(), &metapb.CutVolumeRequest{Source: byID(local.Id), Volume: &metapb.CreateVolumeRequest{Name: "x", Racks: []string{"r1", "r2"}, Size: 2 * gib}}); err != nil ||
		v.Rack != "r2" || v.Size != 2*gib || v.Policy.Access != metapb.Policy_SAME_RACK || v.Source.Pending {
		t.Errorf("of one that nobody serves: %v, %v", v, err)
	}
}

// A call that times out says what it waited for. A retry waits for the same clone, even at another
// leader.
func TestCutGoesOn(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
	defer cancel()
	_, err := w.CutVolume(ctx, snapshotOf("db", "snap"))
	if !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), `"snap" is being created from volume "db"`) || !strings.Contains(err.Error(), `"n1"`) {
		t.Errorf("got %v", err)
	}
	clone := p.asked()
	p.take(clone)
	w.restart()
	w.register("n1", disk(1, 100*gib))
	again := w.creating(t.Context(), snapshotOf("db", "snap"))
	p.refresh()
	p.take(p.asked()) // the one before is not known to have been finished
	p.finish(clone)
	if a := <-again; a.err != nil || a.volume.Id != clone.Volume.Id {
		t.Errorf("%v, %v", a.volume, a.err)
	}
}

// If the source's primary is dead, another node takes over and creates the clone.
func TestCutOfADeadPrimary(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 3)
	all[1].server.Stop()
	w.clock.pass(liveness.ProbeAfter)
	w.hear(d[0], all[0])
	w.hear(d[2], all[2])
	done := w.creating(t.Context(), snapshotOf("v", "snap"))
	id, _ := metapb.ParseVolumeID("volume id", v)
	if _, err := w.service.store.machine.until(t.Context(), func(v *metadata.View) bool { return v.Grant(id).GetNode() != "n2" }); err != nil {
		t.Fatal(err)
	}
	p := w.serve(v, w.service.store.view().Grant(id).GetNode(), d...)
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	if a := <-done; a.err != nil || a.volume.Policy.Replicas != 3 {
		t.Errorf("%v, %v", a.volume, a.err)
	}
}

// Lists have volumes or snapshots, and pages are full but for the last one.
func TestListSnapshots(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	ids := map[string]string{}
	for _, name := range []string{"a", "b"} {
		ids[name] = w.create(name, gib).Id
		for i := range 5 {
			if _, err := w.CutVolume(t.Context(), snapshotOf(name, fmt.Sprintf("%s-%d", name, i))); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := w.CutVolume(t.Context(), &metapb.CutVolumeRequest{Source: byName("a-1"), Volume: &metapb.CreateVolumeRequest{Name: "c"}}); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		in    *metapb.ListVolumesRequest
		pages string
	}{
		{&metapb.ListVolumesRequest{}, "a b c"},
		{&metapb.ListVolumesRequest{MaxEntries: 2}, "a b|c"},
		{&metapb.ListVolumesRequest{Snapshots: true, MaxEntries: 4}, "a-0 a-1 a-2 a-3|a-4 b-0 b-1 b-2|b-3 b-4"},
		{&metapb.ListVolumesRequest{Snapshots: true, MaxEntries: 5, SourceId: ids["b"]}, "b-0 b-1 b-2 b-3 b-4"},
		{&metapb.ListVolumesRequest{Snapshots: true, MaxEntries: 3, SourceId: ids["b"]}, "b-0 b-1 b-2|b-3 b-4"},
		{&metapb.ListVolumesRequest{SourceId: ids["b"]}, ""},
	} {
		var pages []string
		for more := true; more; more = c.in.StartingToken != "" {
			l, err := w.ListVolumes(t.Context(), c.in)
			testkit.Check(t, err)
			var names []string
			for _, v := range l.Volumes {
				names = append(names, v.Name)
			}
			pages, c.in.StartingToken = append(pages, strings.Join(names, " ")), l.NextToken
		}
		if got := strings.Join(pages, "|"); got != c.pages {
			t.Errorf("%v has %s, not %s", c.in, got, c.pages)
		}
	}
	if s, err := w.GetStatus(t.Context(), &metapb.GetStatusRequest{}); err != nil || s.Volumes != 3 || s.Snapshots != 10 || s.Provisioned != 3*gib {
		t.Errorf("%v, %v", s, err)
	}
	if v := w.volume("a-1"); !v.Volume.Snapshot || v.Volume.Source.VolumeName != "a" {
		t.Errorf("%v", v)
	}
	for _, ref := range []*metapb.VolumeRef{byName("a-1"), byID(w.volume("a-2").Volume.Id)} {
		if _, err := w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: ref}); err != nil {
			t.Error(err)
		}
	}
	if l, err := w.ListVolumes(t.Context(), &metapb.ListVolumesRequest{Snapshots: true, SourceId: ids["a"]}); err != nil || len(l.Volumes) != 3 {
		t.Errorf("%v, %v", l, err)
	}
}

// forsaken is a world in which a caller requested a snapshot of db and left before it was created.
// The test triggers the rounds.
func abandonedClone(t *testing.T) (w *world, c *leader.CloneCollector, look func()) {
	w, p := filled(t)
	state, _ := w.node.Leadership()
	c = &leader.CloneCollector{Env: w.service.leader.Clones.Env}
	ctx, cancel := context.WithCancel(t.Context())
	done := w.creating(ctx, snapshotOf("db", "snap"))
	p.asked()
	cancel()
	<-done
	return w, c, func() {
		c.Round(t.Context(), state.Term)
		w.clock.pass(2 * leader.MaintainEvery)
	}
}

// B152: a source cannot be deleted while it is cloned. An abandoned clone is removed, and a delayed
// one reports the cause.
func TestB152Forsaken(t *testing.T) {
	t.Parallel()
	w, collector, look := abandonedClone(t)
	if _, err := w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}); code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), `"snap"`) {
		t.Errorf("the source was deleted: %v", err)
	}
	if list := w.volume("snap").Conditions; len(list) > 0 {
		t.Errorf("at once: %v", list)
	}
	w.clock.pass(slowAfter)
	says(t, w.volume("snap").Conditions, "volume snap", "created from volume db", "log of node n1")
	says(t, w.status(), "volume snap", "created from volume db")
	w.wantCauses("CloneSlow 1/1")
	w.clock.pass(time.Minute)
	says(t, w.volume("snap").Conditions, "volume snap", "Node n1", "is down")
	there := func() bool {
		return slices.ContainsFunc(slices.Collect(w.service.store.view().Pending()), func(v *metapb.Volume) bool { return v.Name == "snap" })
	}
	rounds := 0
	for ; there() && rounds < 2000; rounds++ {
		if rounds == 100 {
			collector.Requested(w.volume("snap").Volume.Id)
		}
		look()
	}
	if took := time.Duration(rounds-100) * 2 * leader.MaintainEvery; took < abandonedAfter || took > abandonedAfter+time.Minute {
		t.Errorf("it was removed after %v", took)
	}
	if _, err := w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}); err != nil {
		t.Error(err)
	}
}

// H70: metadata restored from a backup may list a clone as pending that has since been used.
func TestOldPendingVolumeIsKept(t *testing.T) {
	t.Parallel()
	w, _, look := abandonedClone(t)
	w.clock.pass(24 * time.Hour)
	for range 1000 {
		look()
	}
	if w.service.store.view().VolumeByName("snap") == nil {
		t.Error("it was deleted")
	}
}

// B152: after a permanent refusal the caller neither retries nor deletes, so no pending clone may
// remain.
func TestB152FinalRefusal(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
	defer cancel()
	done := w.creating(ctx, snapshotOf("db", "snap"))
	p.asked()
	failed := disk(1, 100*gib)
	failed.State, failed.Reflink = metapb.Disk_FAILED, false
	w.register("n1", failed)
	if a := <-done; code(a.err) != codes.FailedPrecondition || w.service.store.view().VolumeByName("snap") != nil {
		t.Errorf("%v, and there is %v", a.err, w.service.store.view().VolumeByName("snap"))
	}
}
