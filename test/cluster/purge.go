package cluster

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// PurgeDeleted purges all deleted volumes of the server's cluster, so that the disks free their
// space. It does nothing with a release that keeps none.
func (s *Server) PurgeDeleted(ctx context.Context) error {
	var options []grpc.DialOption
	if s.TLS {
		options = append(options, client.WithTLS(s.Credentials()), client.OnBehalfOf(&metapb.Identity{Role: metapb.Identity_ADMIN, Name: "test"}))
	}
	c, err := client.Dial([]string{s.MetadataAddress()}, options...)
	if err != nil {
		return err
	}
	defer c.Close()
	list, err := apiclient.ListDeleted(ctx, c, func(*metapb.Volume) bool { return true })
	for _, v := range list {
		_, failed := c.PurgeVolume(ctx, &metapb.PurgeVolumeRequest{VolumeId: v.GetId(), DeletedAt: v.GetDeletion().GetDeletedAt(), WithSnapshots: true})
		err = errors.Join(err, failed)
	}
	return err
}
