package link

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

// ExpireMarks is ClearMarks for equal replicas that are being written. The replica may keep the bits
// on its disk, so that later writes find them set.
func (c *Client) ExpireMarks(ctx context.Context, g block.Generation, upto block.Sequence) error {
	return c.run(ctx, request{op: opClearMarks, flags: flagEqual | flagExpire, generation: g, number: uint64(upto)}, nil)
}

func (c *conn) clearMarks(j *job) error {
	upto, equal := block.Sequence(j.number), j.flags&flagEqual != 0
	if equal && j.flags&flagExpire != 0 {
		return c.copy.ExpireMarks(c.ctx, j.generation, upto)
	}
	return c.copy.ClearMarks(c.ctx, j.generation, upto, equal)
}
