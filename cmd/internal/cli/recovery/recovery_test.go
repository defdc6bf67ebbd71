package recovery

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// diskService is a metadata service that only lists disks.
type diskService struct {
	metapb.MetadataClient
	disks []*metapb.Disk
}

func (s diskService) ListDisks(context.Context, *metapb.ListDisksRequest, ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: s.disks}, nil
}

// Giving up a disk loses data, so a prefix must be unique among listed and unlisted disks alike.
func TestPrefixOfMissingDisks(t *testing.T) {
	const diskA, unlisted = "3f2a9c1e-0000-4000-8000-000000000001", "3f2a0000-0000-4000-8000-000000000003"
	c := diskService{disks: []*metapb.Disk{{Id: diskA, Node: "n1", Path: "/mnt/a"}, {Id: "3f2b0000-0000-4000-8000-000000000002", Node: "n2", Path: "/mnt/a"}}}
	closed := []*metapb.ClosedVolume{{MissingDisks: []string{diskA, unlisted}}, {MissingDisks: []string{unlisted}}}
	for text, want := range map[string]string{"3f2a": "", "3f2a9": diskA, "3f2a0": unlisted, "n1:/mnt/a": diskA, "": ""} {
		if got, err := resolveMissingDisk(t.Context(), c, closed, text); got != want || (err == nil) != (want != "") {
			t.Errorf("%q: got %q, %v; want %q", text, got, err, want)
		}
	}
}
