package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

func TestFirstContactTriesEveryServer(t *testing.T) {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) {
		switch address {
		case "silent":
			<-ctx.Done()
		case "misspelt":
			return nil, errors.New("no such host")
		}
		c, _ := net.Pipe()
		return c, ctx.Err()
	}
	synctest.Test(t, func(t *testing.T) {
		if err := someListens(t.Context(), []string{"silent", "up"}, dial); err != nil {
			t.Errorf("the second server is up: %v", err)
		}
		if err := someListens(t.Context(), []string{"misspelt"}, dial); !strings.Contains(fmt.Sprint(err), "no such host") {
			t.Errorf("the cause is missing: %v", err)
		}
	})
}

func TestLocalTimeoutDoesNotBlameServers(t *testing.T) {
	a := &app{servers: "n1:7400", timeout: time.Second}
	if got := a.sentence(fmt.Errorf("nbd driver: %w", context.DeadlineExceeded)); strings.Contains(got, a.servers) || !strings.Contains(got, "nbd driver") {
		t.Errorf("a stuck driver: %s", got)
	}
	if got := a.sentence(metapb.FromStatus(metapb.ToStatus(context.DeadlineExceeded))); !strings.Contains(got, a.servers) {
		t.Errorf("a silent server: %s", got)
	}
}

// troubledService has no leader for registrations, and a failed disk on node n1.
type troubledService struct{ metapb.MetadataClient }

func (troubledService) RegisterNode(ctx context.Context, _ *metapb.RegisterNodeRequest, _ ...grpc.CallOption) (*metapb.RegisterNodeResponse, error) {
	<-ctx.Done() // the client retries until then
	return nil, fmt.Errorf("%w: no leader", block.ErrUnavailable)
}

func (troubledService) ListDisks(context.Context, *metapb.ListDisksRequest, ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: []*metapb.Disk{{Node: "n1", Path: "/d", State: metapb.Disk_FAILED}}}, nil
}

func TestRegistrationLogsWhyItWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		r := &registrar{client: troubledService{}, log: slog.New(slog.NewTextHandler(&log, nil)), disks: func() []replica.Report { return nil }}
		ctx, cancel := context.WithTimeout(t.Context(), 2*callLimit)
		defer cancel()
		if err := r.register(ctx); err == nil || !strings.Contains(log.String(), "no leader") {
			t.Errorf("%v, with log %q", err, &log)
		}
	})
}

func TestNotReadyNamesFailedDisk(t *testing.T) {
	for node, want := range map[string]string{"n1": `/d is in state "failed"`, "n2": "resync automatically"} {
		if got := resyncOutlook(t.Context(), troubledService{}, node); !strings.Contains(got, want) {
			t.Errorf("%s: %s", node, got)
		}
	}
}
