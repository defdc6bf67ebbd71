package storagenode

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// silentPort accepts connections and never answers.
func silentPort(t *testing.T) net.Listener {
	l := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })
	return l
}

// oldServer returns the address of a metadata API that has only GetEpoch.
func oldServer(t *testing.T, cluster block.ClusterID, epoch block.MetadataEpoch) string {
	l := silentPort(t)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
		var in metapb.GetEpochRequest
		if method, _ := grpc.MethodFromServerStream(call); method != metapb.Metadata_GetEpoch_FullMethodName {
			return status.Error(codes.Unimplemented, "unknown method")
		}
		if call.RecvMsg(&in) != nil || in.GetClusterId() != cluster.String() {
			return status.Error(codes.NotFound, "another cluster")
		}
		return call.SendMsg(&metapb.GetEpochResponse{Number: epoch.Number, Id: epoch.ID[:]})
	}))
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// demandingTLS returns the address of a metadata API that refuses every plain call.
func demandingTLS(t *testing.T) string {
	l := silentPort(t)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return status.Error(codes.Unauthenticated, "this cluster requires TLS")
	}))
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

func TestStartGuard(t *testing.T) {
	own, other := block.ClusterID{UUID: block.NewUUID()}, block.ClusterID{UUID: block.NewUUID()}
	old, closed, silent := oldServer(t, own, block.MetadataEpoch{}), loopback.Address(t), silentPort(t).Addr().String()
	for name, c := range map[string]struct{ metadata, raft, join, refusal string }{
		"an old server":            {metadata: old, raft: silent, refusal: `node "n2" at ` + old + " runs an older release"},
		"an old server has moved":  {metadata: closed, raft: closed, join: old, refusal: "the server at " + old},
		"a stopped server":         {metadata: closed, raft: closed},
		"a frozen server":          {metadata: silent, raft: silent, refusal: "without answering"},
		"a server that only waits": {metadata: silent, raft: closed},
		"only a demand for TLS":    {metadata: demandingTLS(t), raft: silent, refusal: "without answering"},
		"another cluster":          {metadata: oldServer(t, other, block.MetadataEpoch{}), raft: silent},
		"another epoch":            {metadata: oldServer(t, own, block.MetadataEpoch{Number: 1, ID: block.NewUUID()}), raft: silent},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			guard := startGuard{node: "n1", cluster: own, join: strings.Fields(c.join)}
			err := guard.check(t.Context(), []*metapb.Node{{Name: "n2", MetadataAddress: c.metadata, RaftAddress: c.raft}})
			if c.refusal == "" {
				testkit.Check(t, err)
			} else if !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), c.refusal) {
				t.Errorf("got %v, want a refusal with %q", err, c.refusal)
			}
		})
	}
}

// The server requires TLS, so the probe gets its answer only at the second attempt.
func TestStartGuardAcceptsThisRelease(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	s, done := startAlone(ctx, t, io.Discard)
	old, answered := startGuard{}.probe(ctx, s.ownAddress(), silenceLimit)
	if stop(); old || !answered {
		t.Errorf("old is %t, and answered is %t", old, answered)
	}
	testkit.Check(t, <-done)

	s.Join = oldServer(t, block.ClusterID{}, block.MetadataEpoch{})
	testkit.Check(t, os.Remove(s.levelFile())) // the start has created it
	if level, _ := peekState(s.raftDir()); level != metadata.OldestLevel {
		t.Errorf("the log has level %d", level)
	}
	testkit.Check(t, s.checkUpgrade(t.Context()))
}

func TestNodeLevels(t *testing.T) {
	for name, c := range map[string]struct {
		stored, own, other uint32
		refused            bool
	}{
		"a node of 0.2.0":                  {stored: 9, own: 12, other: 9, refused: true},
		"a node of 0.3.0":                  {stored: 9, own: 12, other: 10},
		"only the own node is old":         {stored: 9, own: 9, other: 12},
		"an earlier leader has raised it":  {stored: 12, own: 12, other: 9},
		"the own node and another are old": {stored: 8, own: 8, other: 8, refused: true},
	} {
		err := checkNodeLevels("n1", c.stored, []*metapb.Node{{Name: "n1", FeatureLevel: c.own}, {Name: "n2", FeatureLevel: c.other}})
		if refused := errors.Is(err, block.ErrPrecondition) && strings.Contains(err.Error(), `node "n2"`); refused != c.refused {
			t.Errorf("%s: got %v", name, err)
		}
	}
}
