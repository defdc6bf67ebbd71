package lab

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/plugin/adapt"
	"github.com/gabion-storage/gabion/internal/block"
	nbd "github.com/gabion-storage/gabion/nbd/client"
)

// Open connects to a volume with a node's attachment, as its node plugin would. This lets a fake
// node read and write.
func (l *Lab) Open(ctx context.Context, volume, node string) (*nbd.Client, error) {
	id, err := block.ParseUUID(volume)
	if err != nil {
		return nil, err
	}
	a, err := adapt.Node{API: l.API, Name: node}.Attachment(ctx, block.VolumeID{UUID: id})
	if err != nil {
		return nil, err
	}
	if len(a.Addresses) == 0 {
		return nil, fmt.Errorf("no server is there for volume %s", volume)
	}
	return nbd.Dial(ctx, nbd.Target{Network: "tcp", Address: a.Addresses[0], Export: volume + "/" + string(a.Token), TLS: l.admin}, nbd.Config{})
}
