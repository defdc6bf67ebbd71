package cli

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestLocalTimeoutDoesNotBlameServers(t *testing.T) {
	a := &app{servers: "n1:7400", timeout: time.Second}
	if got := a.errorMessage(fmt.Errorf("nbd driver: %w", context.DeadlineExceeded)); strings.Contains(got, a.servers) || !strings.Contains(got, "nbd driver") {
		t.Errorf("a stuck driver: %s", got)
	}
	if got := a.errorMessage(metapb.FromStatus(metapb.ToStatus(context.DeadlineExceeded))); !strings.Contains(got, a.servers) {
		t.Errorf("a silent server: %s", got)
	}
}

// failedDisk is a metadata service with a failed disk on node n1.
type failedDisk struct{ metapb.MetadataClient }

func (failedDisk) ListDisks(context.Context, *metapb.ListDisksRequest, ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: []*metapb.Disk{{Node: "n1", Path: "/d", State: metapb.Disk_FAILED}}}, nil
}

func TestNotReadyNamesFailedDisk(t *testing.T) {
	for node, want := range map[string]string{"n1": `/d is in state "failed"`, "n2": "resync automatically"} {
		if got := resyncOutlook(t.Context(), failedDisk{}, node); !strings.Contains(got, want) {
			t.Errorf("%s: %s", node, got)
		}
	}
}
