package diagnosis

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// heartbeats are those of n0, n1 and n2. The volume v0 has its primary on n0, and a replica on the
// first disk of each.
type heartbeats []*metapb.ReportDisksRequest

func (h heartbeats) wait(node int, reason metapb.Wait_Reason, disk string) *metapb.Wait {
	w := &metapb.Wait{VolumeId: statetest.VolumeID(0).String(), Reason: reason, DiskId: disk, Seconds: 12}
	h[node].Waits = append(h[node].Waits, w)
	return w
}

func (h heartbeats) disk(node int) string { return h[node].Disks[0].Id }

// loseLargePackets makes the probes between two nodes fail, in both directions.
func (h heartbeats) loseLargePackets(a, b int) {
	for _, ends := range [][2]int{{a, b}, {b, a}} {
		from, to := h[ends[0]], h[ends[1]].Node
		from.ReplicaPorts[to], from.MtuMismatches[to] = false, 9000
	}
}

// diagnoseAfter returns what the leader knows when the servers have repeated a heartbeat for 20 s.
func diagnoseAfter(t *testing.T, change func(heartbeats)) *Input {
	now := time.Unix(1e9, 0)
	fleet := statetest.NewFleet(t, 3, 1, now)
	v, nodes := fleet.View(), liveness.NewTracker("n0", 10*time.Second, func() time.Time { return now })
	for _, r := range fleet.Reports {
		r.ReplicaPorts, r.MtuMismatches = map[string]bool{"n0": true, "n1": true, "n2": true}, map[string]uint32{}
	}
	change(fleet.Reports)
	for range 10 {
		now = now.Add(2 * time.Second)
		for _, r := range fleet.Reports {
			if !r.Stopped {
				nodes.Heard(v, r.Node, r.Disks)
				nodes.Report(v, r)
			}
		}
	}
	return &Input{View: v, Nodes: nodes.Snapshot(), Now: now, Plan: &leader.Plan{}, DownAfter: 10 * time.Second}
}

func TestLongWaitsHaveOneCause(t *testing.T) {
	for name, c := range map[string]struct {
		change                  func(heartbeats)
		causes, health, problem string
	}{
		"a flush": {func(h heartbeats) { h.wait(0, metapb.Wait_FLUSH, h.disk(1)) },
			"VolumeSlow", "HEALTHY slow", "A request has waited 12s for a flush of the replica on disk n1:/disk0"},
		"the primary's own disk": {func(h heartbeats) { h.wait(0, metapb.Wait_FLUSH, h.disk(0)) },
			"VolumeSlow", "HEALTHY slow", "This one is on the primary's node"},
		"a lease": {func(h heartbeats) { h.wait(0, metapb.Wait_LEASE, h.disk(2)).Connection = true },
			"VolumeSlow", "HEALTHY slow", "A new connection has waited 12s for a read lease from the replica on disk n2:/disk0"},
		"stuck": {func(h heartbeats) { h.wait(0, metapb.Wait_METADATA, "").Stuck = true },
			"VolumeSlow!", "BLOCKED slow", "for the metadata service"},
		"a relay": {func(h heartbeats) { h.wait(1, metapb.Wait_PRIMARY, "") },
			"VolumeSlow", "HEALTHY slow", "on node n1 for the primary, node n0"},
		"the primary knows more than a relay": {func(h heartbeats) {
			h.wait(1, metapb.Wait_PRIMARY, "").Stuck = true
			h.wait(0, metapb.Wait_QUEUE, h.disk(2))
		}, "VolumeSlow", "HEALTHY slow", "behind earlier requests, which wait for the replica on disk n2:/disk0"},
		"a former primary": {func(h heartbeats) { h.wait(1, metapb.Wait_REPLICA, h.disk(2)) }, "", "HEALTHY", ""},
		"the primary reports an error": {func(h heartbeats) {
			h.wait(1, metapb.Wait_PRIMARY, "")
			h[0].Conditions = []*metapb.Condition{{
				Severity: metapb.Condition_ERROR, Object: "volume v0", VolumeId: statetest.VolumeID(0).String(), Problem: "Writes wait for space.",
			}}
		}, "VolumeBlocked!", "BLOCKED", "Writes wait for space."},
		"the primary is down": {func(h heartbeats) { h.wait(1, metapb.Wait_PRIMARY, ""); h[0].Stopped = true }, "NodeDown!", "DEGRADED", ""},
		"a hung disk": {func(h heartbeats) {
			h.wait(0, metapb.Wait_REPLICA, h.disk(1))
			h[1].Disks[0].Impairment = metapb.Disk_HUNG
		}, "DiskHung!", "DEGRADED", ""},
		"a very slow disk": {func(h heartbeats) {
			h.wait(0, metapb.Wait_REPLICA, h.disk(1))
			h[1].Disks[0].Impairment = metapb.Disk_SLOW
		}, "DiskSlow", "HEALTHY slow", "is very slow"},
		"the primary's port drops large packets": {func(h heartbeats) {
			h.wait(1, metapb.Wait_PRIMARY, "")
			h.loseLargePackets(0, 1)
			h.loseLargePackets(0, 2)
		}, "ReplicaPortUnreachable!", "HEALTHY slow", "between this node and node n1, n2, but large ones are lost. The probable cause is an MTU mismatch. Node n1 uses an MTU of 9000. Run `ping -M do -s 8972 "},
		"one path does": {func(h heartbeats) {
			h.wait(0, metapb.Wait_REPLICA, h.disk(2))
			h.loseLargePackets(0, 2)
		}, "ReplicaPathBroken ReplicaPathBroken", "HEALTHY slow", "between this node and node n2, but large ones are lost"},
	} {
		t.Run(name, func(t *testing.T) {
			in := diagnoseAfter(t, c.change)
			var kinds, texts []string
			for _, cause := range in.Status(Quorum{}).GetCauses() {
				kinds = append(kinds, cause.Kind+map[bool]string{true: "!"}[cause.Error])
				texts = append(texts, cause.Problem+" "+cause.NextStep)
			}
			if got := strings.Join(kinds, " "); got != c.causes || !strings.Contains(fmt.Sprint(texts), c.problem) {
				t.Errorf("the causes are %q: %q", got, texts)
			}
			health := in.Health().Of(statetest.VolumeID(0))
			if got := health.State.String() + map[bool]string{true: " slow"}[health.Slow]; got != c.health {
				t.Errorf("the health is %s", got)
			}
			conditions := in.VolumeConditions(statetest.VolumeID(0), func() *metapb.Node { return nil })
			if slices.ContainsFunc(conditions, func(x *metapb.Condition) bool { return strings.Contains(x.Problem, "has waited") }) != health.Slow {
				t.Errorf("the volume's conditions are %v", conditions)
			}
		})
	}
}
