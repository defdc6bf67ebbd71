package diagnosis

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestCloneThatKeepsAVolumeUnreservedIsReported(t *testing.T) {
	for _, c := range []struct {
		age    time.Duration
		level  float64
		warned bool
	}{{fill.ShortLife, 0.8, true}, {fill.ShortLife - 1, 0.8, false}, {fill.ShortLife, 0.7, false}} {
		now := time.Unix(1e9, 0)
		f := statetest.NewFleet(t, 3, 1, now)
		f.AddClone(0, 1, false)
		v, report := f.View(), f.Reports[0]
		vol, disk := v.Volume(statetest.VolumeID(0)), proto.CloneOf(report.Disks[0])
		vol.CreatedAt, vol.Policy.Preallocate, v.Volume(statetest.VolumeID(1)).CreatedAt = 0, new(true), now.Add(-c.age).UnixNano()
		disk.Available, report.Contents[0].Preallocations = fill.Bytes(disk.Capacity, 1-c.level), map[string]*metapb.Preallocation{vol.Id: {}}
		nodes := liveness.NewTracker(report.Node, time.Minute, func() time.Time { return now })
		nodes.Heard(v, report.Node, []*metapb.Disk{disk})
		nodes.Usage.Apply(v, report)
		account := space.New(space.NewSurvey(v, &nodes.Usage, nodes.Dependable), nodes.Topology(v), space.Pending{})
		in := &Input{View: v, Nodes: nodes.Snapshot(), Now: now, Space: func() *space.Account { return account }}
		if got := in.preallocationCondition(vol); strings.Contains(got.GetProblem(), "thin clone v1") != c.warned {
			t.Errorf("%+v: the condition is {%v}", c, got)
		}
	}
}
