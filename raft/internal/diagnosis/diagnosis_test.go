package diagnosis

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// inputOf describes a cluster of the nodes n1 and n2, of which n2 is down.
func inputOf(t *testing.T, disks ...*metapb.Disk) *Input {
	t.Helper()
	state, now := statetest.New(t), time.Unix(1e9, 0)
	state.AddNode("n1", disks...)
	state.AddNode("n2")
	nodes := liveness.NewTracker("n1", time.Minute, func() time.Time { return now })
	nodes.Heard(state.View(), "n1", nil)
	return &Input{View: state.View(), Nodes: nodes.Snapshot(), Now: now}
}

func TestNoEstimateWithoutRecentProgress(t *testing.T) {
	var p Meter
	now, job := time.Unix(0, 0), task{node: "n1"}
	for _, step := range []struct {
		passed time.Duration
		left   int64
		want   time.Duration
	}{{0, 5, 0}, {time.Second, 10, 0}, {time.Second, 8, 4 * time.Second}, {progressWindow, 8, 0}} {
		now = now.Add(step.passed)
		if p.record(now, map[task]int64{job: step.left}); p.Estimates().left[job] != step.want {
			t.Errorf("after %+v, the estimate is %v", step, p.Estimates().left[job])
		}
	}
}

func TestQuorumRiskBelongsToAVotersOutage(t *testing.T) {
	in := inputOf(t)
	for _, c := range []struct {
		down  []string
		kinds string
	}{{[]string{"n2"}, "NodeDown"}, {[]string{"removed"}, "NodeDown QuorumAtRisk"}} {
		d := newDiagnoser(in)
		d.nodeConditions()
		d.traceQuorum(condition(metapb.Condition_WARNING, "metadata", "It has no margin.", "Add a server."), c.down)
		var kinds []string
		for _, cause := range d.result() {
			kinds = append(kinds, cause.Kind)
		}
		if got := strings.Join(kinds, " "); got != c.kinds {
			t.Errorf("with the voters %v down, the causes are %s", c.down, got)
		}
	}
}

func TestEveryKindIsInTheManual(t *testing.T) {
	manual, err := os.ReadFile("../../../docs/operate/monitoring.md")
	testkit.Check(t, err)
	for k := noQuorum; k <= omittedCauses; k++ {
		if name, _ := k.about(); name == "" || !strings.Contains(string(manual), "`"+name+"`") {
			t.Errorf("kind %d, %q, is not in the manual", k, name)
		}
	}
}

func TestLoadConditionNamesWhoActsNext(t *testing.T) {
	for remedy, load := range map[string]*metapb.Load{
		"repeat it":             {Origin: "o", Failure: "broken", Permanent: true},
		"keeps trying":          {Target: "t", Backup: "b", Failure: "broken"},
		"has given up":          {Target: "t", Backup: "b", Failure: "broken", Permanent: true},
		"gabion volume release": {Target: "t", Backup: "b", Suspended: true},
	} {
		if got := inputOf(t).loadCondition(&metapb.Volume{Name: "db", Load: load}); !strings.Contains(got.GetRemedy(), remedy) {
			t.Errorf("%v: got %v, want a remedy with %q", load, got, remedy)
		}
	}
}

func TestDisksAreNamed(t *testing.T) {
	a, b := statetest.Disk(1), statetest.Disk(2)
	v := inputOf(t, a, b).View
	ids := strings.NewReplacer("$A", a.Id, "$B", b.Id, "$UNKNOWN", statetest.Disk(3).Id)
	for text, want := range map[string]string{
		"Disk $A is full.":                          "Disk n1:/disk1 (d0010000) is full.",
		"on disks $A, $B: gone":                     "on disks n1:/disk1 (d0010000), n1:/disk2 (d0020000): gone",
		`disk $A at "/o\"ld" of node "n0" is "new"`: `disk n0:/o"ld (d0010000) is "new"`,
		`disk $A of node "" left`:                   "disk n1:/disk1 (d0010000) left",
		"run `gabion disk drain $A`":                "run `gabion disk drain $A`",
		"disk $UNKNOWN":                             "disk $UNKNOWN",
	} {
		if got := NameDisks(v, ids.Replace(text)); got != ids.Replace(want) {
			t.Errorf("%s became %s, want %s", text, got, want)
		}
	}

	stored := &metapb.Event{DiskId: a.Id, Message: "read error"}
	if e := NameDisksInEvent(v, stored); e.Message != "disk n1:/disk1 (d0010000): read error" || e.DiskId != a.Id || stored.Message != "read error" {
		t.Errorf("event %v is shown as %v", stored, e)
	}
}

func TestOverdueBackupNamesItsTarget(t *testing.T) {
	for _, running := range []*metapb.ScheduledJob{nil, {}} {
		state := &metapb.ScheduleState{Target: "share", Timing: &metapb.ScheduleTiming{DueAt: 1, DeadlineAt: 2}, Running: running}
		got := inputOf(t).lateCondition(&metapb.Volume{Name: "db", Schedules: &metapb.Schedules{Backup: state}}, metapb.ScheduleKind_SCHEDULE_BACKUP)
		if !strings.Contains(got.GetRemedy(), `target "share"`) {
			t.Errorf("got %v", got)
		}
	}
}

func TestAnswersIdentifyVolumes(t *testing.T) {
	vol := &metapb.Volume{Id: "00000000-0000-4000-8000-000000000001", Name: "a"}
	c := Bound([]*metapb.Condition{volumeCondition(metapb.Condition_ERROR, vol, "", "")})[0]
	if c.GetVolumeId() != vol.GetId() || c.GetObject() != "volume a" {
		t.Errorf("got %v", c)
	}
}

func TestNoRevertIsSuggestedForDiscardedContent(t *testing.T) {
	for _, load := range []*metapb.Load{{}, {Target: "t"}, {Permanent: true}, {Suspended: true}} {
		got := overwriteRemedy(&metapb.Volume{Load: load, Overwrite: &metapb.Overwrite{Running: true, Discarded: true}})
		if strings.Contains(got, "revert") || !strings.Contains(got, "--discard") {
			t.Errorf("%v: got %q", load, got)
		}
	}
}
