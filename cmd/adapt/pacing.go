package adapt

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

var _ primary.CopyAdviser = Metadata{}

// ReserveCopy implements primary.CopyAdviser.
func (m Metadata) ReserveCopy(ctx context.Context, from, to block.DiskID, reserve bool) (primary.CopyAdvice, error) {
	r, err := m.API.ReserveCopy(ctx, &metapb.ReserveCopyRequest{Node: m.Node, FromDisk: from.String(), ToDisk: to.String(), Reserve: reserve})
	return primary.CopyAdvice{
		Contenders: int(r.GetContenders()), Limited: r.GetLimited(), Bytes: r.GetBytes(), Delay: time.Duration(r.GetDelay()),
	}, err
}
