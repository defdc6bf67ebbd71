package volume

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type oneClone struct {
	metapb.MetadataClient
	version uint64
	refusal error
	deleted bool
}

func (c *oneClone) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Volume: &metapb.Volume{Version: c.version}}, nil
}

func (c *oneClone) DeleteVolume(context.Context, *metapb.DeleteVolumeRequest, ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	c.deleted = c.refusal == nil
	return nil, c.refusal
}

func TestRefusedGroupRestoreDeletesOnlyItsOwnUnusedClones(t *testing.T) {
	for name, c := range map[string]struct {
		cluster                  oneClone
		earlier, deleted, undone bool
	}{
		"new":                   {cluster: oneClone{version: 1}, deleted: true, undone: true},
		"of an earlier attempt": {cluster: oneClone{version: 1}, earlier: true, undone: true},
		"changed":               {cluster: oneClone{version: 2}},
		"attached just now":     {cluster: oneClone{version: 1, refusal: block.ErrInUse}},
	} {
		undone := takeBack(t.Context(), &c.cluster, []*metapb.Volume{{Id: "v", Version: 1}}, map[string]bool{"v": c.earlier})
		if undone != c.undone || c.cluster.deleted != c.deleted {
			t.Errorf("%s: undone %t and deleted %t, want %t and %t", name, undone, c.cluster.deleted, c.undone, c.deleted)
		}
	}
}
