package cluster

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// drainingServer has one disk, "d", from which one of four extent groups moves every ten seconds.
type drainingServer struct {
	metapb.MetadataClient
	began                        time.Time
	unplanned, paused, cancelled bool
	remedy                       string
}

func (s drainingServer) groups() int64 { return 4 - int64(time.Since(s.began)/(10*time.Second)) }

func (s drainingServer) ListDisks(context.Context, *metapb.ListDisksRequest, ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: []*metapb.Disk{{Id: "other", ExtentGroups: 9}, {Id: "d", Drained: !s.cancelled, ExtentGroups: s.groups()}}}, nil
}

func (s drainingServer) GetRebalance(context.Context, *metapb.GetRebalanceRequest, ...grpc.CallOption) (*metapb.GetRebalanceResponse, error) {
	if s.unplanned {
		return nil, block.ErrUnavailable
	}
	plan := &metapb.GetRebalanceResponse{Settings: &metapb.RebalanceSettings{Paused: s.paused}, LeavingBytes: map[string]int64{"d": s.groups() << 30}}
	if s.remedy != "" {
		plan.Obstacles = []*metapb.Obstacle{{DiskId: "other"}, {DiskId: "d", VolumeName: "v", Problem: "No disk has room", Remedy: s.remedy}}
	}
	return plan, nil
}

func TestWaitingForADrain(t *testing.T) {
	for _, c := range []struct {
		server   drainingServer
		terminal bool
		want     string
	}{
		{drainingServer{}, true, "██████░░░░░░  75%  3GiB of 4GiB\r\x1b[K<nil>"},
		{drainingServer{}, false, "2GiB in 2 extent groups left\ndraining: 1GiB in 1 extent group left\n<nil>"},
		{drainingServer{unplanned: true}, true, " 50%  2 of 4 extent groups"},
		{drainingServer{remedy: "Add one"}, false, "4 extent groups left\nwaiting: volume v: No disk has room. Add one.\ndraining: 3"},
		{drainingServer{paused: true}, false, "gabion rebalance resume"},
		{drainingServer{cancelled: true}, false, "was cancelled"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var out strings.Builder
			c.server.began = time.Now()
			w := drainWatch{disks: []*metapb.Disk{{Id: "d"}}, display: progress.Display{Out: &out, Terminal: c.terminal}}
			fmt.Fprint(&out, w.run(t.Context(), c.server))
			if !strings.Contains(out.String(), c.want) {
				t.Errorf("%q lacks %q", out.String(), c.want)
			}
		})
	}
}

func TestNodeIsDrainedOnlyWithAllItsDisks(t *testing.T) {
	for both, want := range map[bool]string{false: "partly", true: "drained"} {
		disks := []*metapb.Disk{{Node: "n1", Drained: true}, {Node: "n1", Drained: both}, {Node: "n2"}}
		n := nodeView{Name: "n1"}
		n.addDrainState(disks)
		if got, _ := n.drainColumns(disks); got != want {
			t.Errorf("both disks drained %t: the node is %q, want %q", both, got, want)
		}
	}
}
