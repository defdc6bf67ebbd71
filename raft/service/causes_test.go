package service

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// wantExplained checks that no condition lacks a cause. Every test that reads a status calls it.
func wantExplained(t *testing.T, s *metapb.GetStatusResponse) {
	t.Helper()
	for _, x := range s.Conditions {
		explains := func(c *metapb.Cause) bool {
			related := c.Object == x.Object || c.Object == "cluster" || c.Kind == "NodeDown" || c.Kind == "RackDown" ||
				c.Volumes > 0 && !strings.HasPrefix(x.Object, "node ") && !strings.HasPrefix(x.Object, "disk ")
			return related && (c.Error || x.Severity != metapb.Condition_ERROR)
		}
		if !slices.ContainsFunc(s.Causes, explains) {
			t.Errorf("no cause explains %v: %v", x, s.Causes)
		}
	}
}

// wantCauses checks all causes, each given as "KIND VOLUMES/BLOCKED".
func (w *world) wantCauses(want ...string) []*metapb.Cause {
	w.t.Helper()
	s := testkit.Must(w.GetStatus(w.t.Context(), &metapb.GetStatusRequest{}))
	wantExplained(w.t, s)
	w.wantDisksNamed(s)
	var got []string
	for _, c := range s.Causes {
		got = append(got, fmt.Sprintf("%s %d/%d", c.Kind, c.Volumes, c.BlockedVolumes))
	}
	if !slices.Equal(got, want) {
		w.t.Fatalf("the causes are %q, want %q: %v", got, want, s.Causes)
	}
	return s.Causes
}

// tells checks a cause's texts, and its time left; 0 means that it has none.
func tells(t *testing.T, c *metapb.Cause, secondsLeft int64, words ...string) {
	t.Helper()
	text := strings.Join([]string{c.Object, c.Problem, c.Activity, c.NextStep}, " | ")
	if c.GetSecondsLeft() != secondsLeft || slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) }) {
		t.Errorf("want %d s left and %q: %v", secondsLeft, words, c)
	}
}

// fill creates volumes that have data on the given disks. The first disk's node serves them.
func (w *world) fill(prefix string, n int, on ...*metapb.Disk) (list []*primary) {
	w.t.Helper()
	for i := range n {
		vol := w.createReplicated(fmt.Sprintf("%s%02d", prefix, i), uint32(len(on)))
		p := w.serve(vol.Id, "n"+strings.TrimPrefix(on[0].Path, "/disk"), on...)
		p.commit(on...)
		list = append(list, p)
	}
	return list
}

// complain sends a heartbeat with conditions. Like a server, it adds the ids of their volumes.
func (w *world) complain(node string, list ...*metapb.Condition) {
	testkit.Must(w.ReportDisks(w.t.Context(), &metapb.ReportDisksRequest{Node: node, Conditions: w.withVolumeIDs(list)}))
}

func (w *world) withVolumeIDs(list []*metapb.Condition) []*metapb.Condition {
	for _, c := range list {
		if name, ok := strings.CutPrefix(c.Object, "volume "); ok && c.VolumeId == "" {
			c.VolumeId = w.service.store.view().VolumeByName(name).GetId()
		}
	}
	return list
}

func (w *world) measure() { w.service.observer.measureProgress() }

func TestOutageIsOneCause(t *testing.T) {
	t.Parallel()
	w, d, look := rebuilding(t, 4)
	const n = conditionsNamed + 5
	volumes := w.fill("v", n, d[:3]...)
	w.fill("single", 1, d[2])
	w.fill("elsewhere", 1, d[3])
	w.wantCauses()

	w.only(d[0], d[1], d[3])
	for _, p := range volumes[:10] {
		wantError(t, p.markOut(d[2], false), nil)
	}
	w.complain("n1", condition(metapb.Condition_WARNING, "volume v00", "The replica is marked out.", "Bring the disk back."),
		condition(metapb.Condition_WARNING, "metrics", "This node has 9 more problems.", "See its metrics."))
	look()
	w.clock.pass(5 * time.Second)
	look()
	c := w.wantCauses("NodeDown 26/1")[0]
	if !c.Error || !slices.Equal(c.Examples, []string{"single00", "v00", "v01"}) {
		t.Errorf("the cause is %v", c)
	}
	tells(t, c, 55, "node n3", "is down", "before rebuilding", "gabion node drain n3", "declare-lost")
}

// A countdown would promise a rebuild that cannot happen.
func TestOutageWithoutASpareNode(t *testing.T) {
	t.Parallel()
	w, d, _ := rebuilding(t, 3)
	w.fill("v", 1, d...)
	w.only(d[0], d[1])
	tells(t, w.wantCauses("NodeDown 1/0")[0], 0, "cannot be rebuilt")
}

func TestRackOutageIsOneCause(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.registerIn("r3", "n4", disk(4, 100*gib))
	w.fill("v", 2, d...)
	w.only(d[0], d[1])
	tells(t, w.wantCauses("RackDown 2/0")[0], 0, "rack r3", "n3, n4", "--rebuild-after is 0")
	w.registerIn("r3", "n4", disk(4, 100*gib))
	w.wantCauses("NodeDown 2/0")
}

func TestRackOutageSaysHowToStartAReadmittedNode(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.registerIn("r3", "n4", disk(4, 100*gib))
	w.fill("v", 2, d...)
	w.only(d[0], d[1])
	testkit.Must(w.ReadmitNode(t.Context(), &metapb.ReadmitNodeRequest{Name: "n3"}))
	tells(t, w.wantCauses("RackDown 2/0")[0], 0, "Node n3 was readmitted", "--join, an empty --data")
}

func TestResyncCause(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	volumes := w.fill("v", 3, d...)
	for _, p := range volumes {
		wantError(t, p.markOut(d[2], false), nil)
	}
	after := func(passed time.Duration) *metapb.Cause {
		w.clock.pass(passed)
		w.beat(d...)
		w.measure()
		return testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{})).Causes[0]
	}
	tells(t, after(0), 0, "node n3", "degraded", "Resyncing", "No action")
	w.wantCauses("Resync 3/0")
	join := func(p *primary) {
		p.must(&metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: p.replica(d[2])}})
	}
	join(volumes[0])
	tells(t, after(4*time.Second), 8)

	join(volumes[1])
	running := condition(metapb.Condition_WARNING, "volume v02", "It is resyncing.", "No action is required.")
	running.ResyncLeft = proto.Int64(100 << 20)
	w.complain("n1", running)
	after(time.Second)
	running.ResyncLeft = proto.Int64(90 << 20)
	w.complain("n1", running)
	tells(t, after(2*time.Second), 18, "No action")

	w.complain("n1", condition(metapb.Condition_WARNING, "volume v02", "Its resync failed: timeout.", "Fix the cause."))
	tells(t, w.wantCauses("Resync 1/0")[0], 0, "volume v02", "resync failed: timeout")
}

func TestRebuildBelongsToItsCause(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 4)
	d[2].State, d[2].Problem = metapb.Disk_FAILED, "input/output error"
	w.beat(d...)
	wantError(t, p.markOut(d[2], false), nil)
	tells(t, w.wantCauses("DiskFailed 1/0")[0], 0, "n3:/disk3", "input/output error", "Waiting")
	w.drain(&metapb.DrainRequest{Disk: d[2].Id})
	w.plan()
	tells(t, w.wantCauses("DiskFailed 1/0")[0], 0, "Rebuilding")
	wantError(t, w.removeDisk(d[2]), nil)
	tells(t, w.wantCauses("Rebuild 1/0")[0], 0, "was removed", "Rebuilding")
}

func TestDrainCause(t *testing.T) {
	t.Parallel()
	w, d, _ := drainingVolume(t, 4)
	tells(t, w.wantCauses("Drain 1/0")[0], 0, "is draining", "Moving data", "Do not remove")
	w.pause(true)
	if c := w.wantCauses("Drain 1/0", "RebalancePaused 0/0")[0]; c.Activity != "" || !strings.Contains(c.NextStep, "rebalance resume") {
		t.Errorf("while paused: %v", c)
	}
	w.pause(false)
	w.drain(&metapb.DrainRequest{Node: "n3", Undo: true})
	w.drain(&metapb.DrainRequest{Disk: d[3].Id})
	tells(t, w.wantCauses("DiskEmpty 0/0")[0], 0, "gabion disk remove")
}

func TestSpaceCauses(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 5)
	w.fill("a", 2, d[0])
	w.fill("b", 1, d[1], d[2])
	for _, disk := range d {
		disk.Available = gib
	}
	d[0].State = metapb.Disk_FULL
	w.beat(d...)
	testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: d[:1], Conditions: w.withVolumeIDs([]*metapb.Condition{
		condition(metapb.Condition_ERROR, "volume a01", "Writes wait for space.", "Add a disk."),
	})}))
	causes := w.wantCauses("DiskFull 2/1", "DiskNearlyFull 1/0")
	tells(t, causes[1], 0, "4 disks are nearly full", "n2:/disk2", "n5:/disk5")
}

func TestComplaintsAreNotHiddenByAnOutage(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	for _, p := range w.fill("v", 3, d...) {
		wantError(t, p.markOut(d[2], false), nil)
	}
	w.fill("other", 1, d[0])
	w.only(d[0], d[1])
	w.complain("n1",
		condition(metapb.Condition_WARNING, "node n1", "Its certificate expires.", "Replace it."),
		condition(metapb.Condition_WARNING, "volume other00", "A snapshot cannot be created.", "Delete it."),
		condition(metapb.Condition_ERROR, "volume v00", "An extent has no record.", "Restore it."),
		condition(metapb.Condition_ERROR, "volume v01", "Two extents have no record.", "Restore it."))
	causes := w.wantCauses("NodeDown 3/0", "VolumeBlocked 2/2", "ServerProblem 0/0", "VolumeProblem 1/0")
	tells(t, causes[1], 0, "2 volumes", "volume v00: An extent has no record", "Restore it.")
	tells(t, causes[3], 0, "volume other00 | A snapshot")
}

func TestCausesAreBounded(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	var list []*metapb.Condition
	for i := range 2 * maxCauses {
		list = append(list, condition(metapb.Condition_WARNING, "node n1", "Minor.", fmt.Sprint("Remedy ", i)))
	}
	w.complain("n1", append(list, condition(metapb.Condition_ERROR, "node n1", "Major.", ""))...)
	causes := w.wantCauses(append(slices.Repeat([]string{"ServerProblem 0/0"}, maxCauses-1), "Omitted 0/0")...)
	tells(t, causes[0], 0, "Major.")
	tells(t, causes[maxCauses-1], 0, "omits 52 more causes")
}

func TestBackupFailuresAreGroupedByTarget(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	due := w.clock.Now()
	for i, target := range append(slices.Repeat([]string{"s3"}, conditionsNamed+2), "nfs", "late") {
		vol := testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint("v", i), Size: gib, Policy: &metapb.Policy{BackupSchedule: "1h", BackupTarget: target}}))
		c := &metapb.ScheduleCommand{VolumeId: vol.Id, Kind: metapb.ScheduleKind_SCHEDULE_BACKUP}
		c.Step = &metapb.ScheduleCommand_Plan_{Plan: &metapb.ScheduleCommand_Plan{Timing: &metapb.ScheduleTiming{Schedule: "1h", DueAt: due.UnixNano(), DeadlineAt: due.UnixNano() + 1}}}
		testkit.Must(w.service.CommitSchedule(t.Context(), c))
		if target != "late" {
			c.Step = &metapb.ScheduleCommand_Fail_{Fail: &metapb.ScheduleCommand_Fail{Message: "access denied"}}
			testkit.Must(w.service.CommitSchedule(t.Context(), c))
		}
	}
	w.clock.pass(time.Second)
	tells(t, w.wantCauses("BackupFailed 22/0", "BackupFailed 1/0", "ScheduleOverdue 1/0")[0], 0, "target s3 | 22 volumes", "access denied")
}

func TestIntegrityCauses(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 2)
	for _, p := range g.fill("v", 2, g.disks...) {
		testkit.Must(g.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{Type: "BlocksLost", VolumeId: p.fence.VolumeId, Message: "lost"}}))
	}
	g.corrupt(g.disks[1], DefaultCorruptionLimit)
	g.wantCauses("VolumeDamaged 2/0", "DiskCorrupting 2/0")
	if c := g.volume("v00").Conditions; len(c) != 1 || !c[0].Damage { // CSI tells damage from an outage by it
		t.Errorf("the volume's conditions are %v", c)
	}
	g.after(3 * DefaultScrubInterval)
	g.wantCauses("VolumeDamaged 2/0", "ScrubOverdue 2/0")
}

func TestPolicyCauses(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	w.fill("v", 2, d[0])
	for _, name := range []string{"v00", "v01"} {
		testkit.Must(w.SetVolumePolicy(t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName(name), Changes: &metapb.Policy{Replicas: 2}}))
	}
	tells(t, w.wantCauses("PolicyChange 2/0")[0], 0, "1 of 2 replicas", "Moving")
	testkit.Must(w.Cordon(t.Context(), &metapb.CordonRequest{Node: "n2"}))
	tells(t, w.wantCauses("PolicyUnmet 2/0", "NodeCordoned 0/0")[0], 0, "cordon")
}

func TestLoadsAreOneCause(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	for i := range conditionsNamed + 1 {
		testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint("v", i), Size: gib, Load: &metapb.Load{Target: "t", Backup: "b"}}))
	}
	tells(t, w.wantCauses("Loading 21/0")[0], 0, "21 volumes", "keeps trying")
}

func TestCausesOfTheCluster(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1")
	w.wantCauses("TooFewNodes 0/0")
	w.register("n1", disk(1, gib))
	wantError(t, w.faults.Arm(fault.Rule{Point: "metadata.read", Error: "unavailable"}), nil)
	tells(t, w.wantCauses("NoQuorum 0/0")[0], 0, "No leader confirms")
}

func TestOutageIsShownAfterAnElection(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.fill("v", 1, d...)
	w.restart()
	w.volume("v00") // waits for the new term
	down := &metapb.RecordOutage{Outage: &metapb.Outage{Node: "n3", Since: w.clock.Now().Add(-time.Minute).UnixNano()}}
	testkit.Must(w.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_RecordOutage{RecordOutage: down}}))
	tells(t, w.wantCauses("NodeDown 1/0")[0], 0, "node n3", "no heartbeat for 1m0s")
	w.wantHealth("v00", metapb.VolumeHealth_DEGRADED, 2)
	s, listed := testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{})), testkit.Must(w.ListNodes(t.Context(), &metapb.ListNodesRequest{})).Nodes[2]
	if counted := w.service.Census().Nodes[2]; s.NodesUp != 2 || s.DisksOnline != 2 || listed.Up || counted.Up {
		t.Errorf("%d nodes and %d disks are up; n3 is listed as %v and counted as %v", s.NodesUp, s.DisksOnline, listed, counted)
	}
	w.beat(d[2])
	w.wantCauses()
}

func TestBlockedVolumesThatAReportOmits(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	w.fill("v", 3, d...)
	w.fill("roomy", 1, d[0])
	w.fill("other", 1, d[1])
	d[1].State, d[1].Available = metapb.Disk_FULL, 0
	w.beat(d...)
	waits := condition(metapb.Condition_ERROR, "volume v00", "Writes wait for space.", "Add a disk.")
	w.complain("n1", waits, condition(metapb.Condition_WARNING, "metrics", "This node has 2 more problems.", "See its metrics."))
	w.wantCauses("DiskFull 4/1")
	w.complain("n1", waits, condition(metapb.Condition_ERROR, "metrics", "This node has 2 more problems.", "See its metrics."))
	w.wantCauses("DiskFull 4/3")
	w.wantHealth("v02", metapb.VolumeHealth_BLOCKED, 2)
	w.wantHealth("roomy00", metapb.VolumeHealth_HEALTHY, 1)
	w.wantHealth("other00", metapb.VolumeHealth_HEALTHY, 1)
}

func TestResyncOnANearlyFullDisk(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	wantError(t, w.fill("v", 1, d...)[0].markOut(d[2], false), nil)
	d[2].Available = gib
	w.beat(d...)
	w.wantHealth("v00", metapb.VolumeHealth_RESYNCING, 2)
	w.wantCauses("Resync 1/0", "DiskNearlyFull 1/0")
	w.complain("n1", condition(metapb.Condition_WARNING, "volume v00", "Its replica waits for room.", "Add a disk."))
	w.wantHealth("v00", metapb.VolumeHealth_DEGRADED, 2)
	tells(t, w.wantCauses("DiskNearlyFull 1/0")[0], 0, "nearly full", "their volumes are degraded", "reports: Its replica waits for room.")
}

// wantDisksNamed checks that no sentence of a status refers to a registered disk by its id.
func (w *world) wantDisksNamed(s *metapb.GetStatusResponse) {
	w.t.Helper()
	var sentences []string
	for _, c := range s.Conditions {
		sentences = append(sentences, c.Problem, c.Remedy)
	}
	for _, c := range s.Causes {
		sentences = append(sentences, c.Problem, c.Activity, c.NextStep)
	}
	for _, sentence := range sentences {
		if diagnosis.NameDisks(w.service.store.view(), sentence) != sentence {
			w.t.Errorf("a disk is not named: %s", sentence)
		}
	}
}
