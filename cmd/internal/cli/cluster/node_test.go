package cluster

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// failedDisk is a metadata service with a failed disk on node n1.
type failedDisk struct{ metapb.MetadataClient }

func (failedDisk) ListDisks(context.Context, *metapb.ListDisksRequest, ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: []*metapb.Disk{{Node: "n1", Path: "/d", State: metapb.Disk_FAILED}}}, nil
}

func TestNotReadyNamesFailedDisk(t *testing.T) {
	for node, want := range map[string]string{"n1": `/d is in state "failed"`, "n2": "resync automatically"} {
		if got := resyncAdvice(t.Context(), failedDisk{}, node); !strings.Contains(got, want) {
			t.Errorf("%s: %s", node, got)
		}
	}
}
