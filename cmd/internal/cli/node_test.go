package cli

import (
	"context"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// restarted reports a node whose stale replica is discovered only after the first question.
type restarted struct {
	fakeService
	asked atomic.Int64
}

func (r *restarted) ListNodes(context.Context, *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	return &metapb.ListNodesResponse{Nodes: []*metapb.Node{{Name: "n1", Up: true, Outdated: min(r.asked.Add(1)-1, 1)}, {Name: "n2", Up: true}}}, nil
}

func TestNodeReadyFor(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	s, r, done := grpc.NewServer(), new(restarted), make(chan struct{})
	metapb.RegisterMetadataServer(s, r)
	go func() { defer close(done); _ = s.Serve(l) }()
	defer func() { s.Stop(); <-done }()
	for _, x := range []struct {
		args, says string
		code       int
	}{
		{"n1", "", 0},
		{"n1 --for 1h", "1 stale replica", 1},
		{"n2 --for 300ms", "", 0},
		{"n2 --for -1s", "must not be negative", 2},
	} {
		r.asked.Store(0)
		var errs strings.Builder
		code := run(t.Context(), &app.App{Out: io.Discard, Err: &errs}, append([]string{"--server", l.Addr().String(), "node", "ready"}, strings.Fields(x.args)...))
		if code != x.code || !strings.Contains(errs.String(), x.says) {
			t.Errorf("%s: exit code %d and %q, want %d and %q", x.args, code, errs.String(), x.code, x.says)
		}
	}
}

func withEventsOfTwoNodes() *fakeService {
	c := withFourVolumes()
	c.disks[0].State, c.disks[0].Capacity, c.disks[0].Available = metapb.Disk_ONLINE, 4<<30, 1<<30
	c.conditions = []*metapb.Condition{
		{Severity: metapb.Condition_WARNING, Object: "disk " + diskA, Problem: "It is slow.", Remedy: "Wait."},
		{Object: "disk " + diskB, Problem: "elsewhere"}, {Object: "node n2", Problem: "elsewhere"},
	}
	c.causes = []*metapb.Cause{{Error: true, Object: "node n2", Problem: "It is down.", Activity: "Waiting."}}
	c.watch = func(_ *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
		_ = s.Send(&metapb.Event{Index: 1, Type: "NodeRegistered", Node: "n2", Message: "elsewhere"})
		return s.Send(&metapb.Event{Index: 2, Type: "NodeRegistered", Node: "n1", Message: "node started"})
	}
	return c
}

func TestNodeShow(t *testing.T) {
	t.Parallel()
	c := withEventsOfTwoNodes()
	_, out, errs := c.gabion(t, "node", "show", "n1")
	if says(out, "elsewhere") || says(out, "It is down") || !says(out, "state up", "rack r1", "role leader",
		"primary of 2 volumes: db-1, empty", "replicas of 2 volumes: db-1, team/db", "unhealthy 1 volume: team/db",
		"WARNING: disk "+diskAName+": It is slow. Wait.", "/mnt/a online - 4GiB 1GiB 75% 2 - - "+diskA, "NodeRegistered - n1 node started") {
		t.Errorf("%s%s", out, errs)
	}
	_, out, errs = c.gabion(t, "node", "show", "n1", "-o", "json")
	if !strings.HasSuffix(out, "}\n") || !says(strings.Join(strings.Fields(out), ""), `"name":"n1"`, `"primaries":["db-1","empty"]`, `"replicas_by_disk":{"`+diskA+`":2}`, `"events":[{"index":2`) {
		t.Errorf("%s%s", out, errs)
	}
	if _, out, errs := c.gabion(t, "node", "show", "n2"); !says(out, "state down", "/mnt/a unreachable", "ERROR: node n2: It is down. Doing: Waiting.") || says(out, "n2: elsewhere") {
		t.Errorf("%s%s", out, errs)
	}
	if code, _, errs := c.gabion(t, "node", "show", "n9"); code != 1 || !says(errs, "there is no node") {
		t.Errorf("exit %d, %s", code, errs)
	}
}
