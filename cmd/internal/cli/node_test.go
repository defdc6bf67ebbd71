package cli

import (
	"context"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// restarted reports a node whose stale replica is discovered only after the first question.
type restarted struct {
	canned
	asked atomic.Int64
}

func (r *restarted) ListNodes(context.Context, *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	return &metapb.ListNodesResponse{Nodes: []*metapb.Node{{Name: "n1", Up: true, Outdated: min(r.asked.Add(1)-1, 1)}, {Name: "n2", Up: true}}}, nil
}

func TestNodeReadyFor(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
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
		code := newApp(io.Discard, &errs).run(t.Context(), append([]string{"--server", l.Addr().String(), "node", "ready"}, strings.Fields(x.args)...))
		if code != x.code || !strings.Contains(errs.String(), x.says) {
			t.Errorf("%s: exit code %d and %q, want %d and %q", x.args, code, errs.String(), x.code, x.says)
		}
	}
}
