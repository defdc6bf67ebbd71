package storagenode

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
)

// oneNode is a metadata service that knows which process is registered.
type oneNode struct {
	metapb.MetadataClient
	process string
	errors  map[string]*metapb.DiskErrors // as last reported
}

func (m *oneNode) RegisterNode(_ context.Context, in *metapb.RegisterNodeRequest, _ ...grpc.CallOption) (*metapb.RegisterNodeResponse, error) {
	m.process = in.GetNode().GetProcess()
	return &metapb.RegisterNodeResponse{}, nil
}

func (m *oneNode) ReportDisks(_ context.Context, in *metapb.ReportDisksRequest, _ ...grpc.CallOption) (*metapb.ReportDisksResponse, error) {
	if in.GetProcess() != m.process {
		return nil, fmt.Errorf("%w: process %q", block.ErrNotFound, in.GetProcess())
	}
	m.errors = in.GetErrors()
	return &metapb.ReportDisksResponse{}, nil
}

// If another process holds the node's registration, the next heartbeat takes it back.
func TestRegistrarRegistersAgain(t *testing.T) {
	meta := &oneNode{}
	r := &registrar{
		client: meta, node: &metapb.Node{Name: "n1", Process: "mine"}, log: slog.New(slog.DiscardHandler),
		disks: func() []replica.Report { return nil }, locations: noLocations, details: noDetails,
	}
	for _, registered := range []string{"", "mine", "a dead predecessor's"} {
		meta.process = registered
		if err := r.send(t.Context()); err != nil || meta.process != "mine" {
			t.Errorf("registered was %q: %q is now, %v", registered, meta.process, err)
		}
	}
}

func TestHeartbeatCarriesDiskErrors(t *testing.T) {
	meta, bad := &oneNode{}, block.DiskID{UUID: block.NewUUID()}
	disks := []replica.Report{
		{ID: bad, Integrity: image.Integrity{CorruptBlocks: 1, DamagedPages: 2, ReadErrors: 3}},
		{ID: block.DiskID{UUID: block.NewUUID()}, Integrity: image.Integrity{CacheHits: 9}},
	}
	r := &registrar{client: meta, disks: func() []replica.Report { return disks }, locations: noLocations, details: noDetails}
	err := r.send(t.Context())
	if got := meta.errors[bad.String()]; err != nil || len(meta.errors) != 1 || got.GetCorruptBlocks() != 1 || got.GetDamagedPages() != 2 || got.GetReadErrors() != 3 {
		t.Errorf("got %v, %v", meta.errors, err)
	}
}

// troubledService has no leader for registrations.
type troubledService struct{ metapb.MetadataClient }

func (troubledService) RegisterNode(ctx context.Context, _ *metapb.RegisterNodeRequest, _ ...grpc.CallOption) (*metapb.RegisterNodeResponse, error) {
	<-ctx.Done() // the client retries until then
	return nil, fmt.Errorf("%w: no leader", block.ErrUnavailable)
}

func TestRegistrationLogsWhyItWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		r := &registrar{client: troubledService{}, log: slog.New(slog.NewTextHandler(&log, nil)), disks: func() []replica.Report { return nil }, locations: noLocations}
		ctx, cancel := context.WithTimeout(t.Context(), 2*apiclient.CallTimeout)
		defer cancel()
		if err := r.register(ctx); err == nil || !strings.Contains(log.String(), "no leader") {
			t.Errorf("%v, with log %q", err, &log)
		}
	})
}

func noLocations([]replica.Report) map[string]*metapb.DiskLocation { return nil }

func noDetails(*metapb.ReportDisksRequest, []replica.Report) {}
