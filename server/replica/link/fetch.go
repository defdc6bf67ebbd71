package link

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Fetch is Inspect, and also copies the described blocks to their places in data, unless that is
// nil.
func (c *Client) Fetch(ctx context.Context, q block.Inspection, found []block.Inspected, data []byte) error {
	if q.Length > block.MaxFill || int64(len(found))*block.ChecksumBlock != q.Length || data != nil && int64(len(data)) != q.Length {
		return fmt.Errorf("%w: room for %d blocks and %d bytes, but %d bytes to fetch", block.ErrInvalid, len(found), len(data), q.Length)
	}
	blocks := q.Blocks()
	answer, err := c.do(ctx, request{
		op: opFetch, flags: uint8(bit(q.Uncached, flagUncached) | bit(data != nil, flagData)), generation: q.Generation, number: q.Seed,
		offset: q.Offset, length: q.Length, payload: blockSetSize,
	}, putSums(blocks[:]))
	if err != nil {
		return err
	}
	return decodeFetched(answer, blocks, found, data)
}

func (c *conn) fetch(j *job) ([]byte, error) {
	blocks, err := decodeBlockSet(j.io.Data, j.length)
	if err != nil {
		return nil, err
	}
	var data []byte
	if j.flags&flagData != 0 {
		scratch := c.srv.pools.Get(int(j.length))
		defer c.srv.pools.Put(scratch)
		data = scratch.Data[:j.length]
	}
	q, found := j.inspection(), make([]block.Inspected, j.length/block.ChecksumBlock)
	q.Skip = q.Blocks().Without(blocks)
	if err := c.replica.Fetch(c.ctx, q, found, data); err != nil {
		return nil, err
	}
	return putFetched(blocks, found, data), nil
}

// putFetched encodes each block's description and, unless it is zeros, its data.
func putFetched(blocks block.BlockSet, found []block.Inspected, data []byte) (p []byte) {
	if data != nil {
		p = slices.Grow(p, int(blocks.Bytes()/block.ChecksumBlock)*(inspectedSize+block.ChecksumBlock))
	}
	for n, b := range found {
		at := int64(n) * block.ChecksumBlock
		if !blocks.Has(at) {
			continue
		}
		if p = appendInspected(p, b); data != nil && b.Hash != 0 {
			p = append(p, data[at:][:block.ChecksumBlock]...)
		}
	}
	return p
}

func decodeFetched(p []byte, blocks block.BlockSet, found []block.Inspected, data []byte) error {
	clear(found)
	for n := range found {
		at := int64(n) * block.ChecksumBlock
		if !blocks.Has(at) {
			continue
		}
		if len(p) < inspectedSize || decodeInspected(p[:inspectedSize], found[n:n+1]) != nil {
			return errPayload
		}
		switch p = p[inspectedSize:]; {
		case data == nil:
		case found[n].Hash == 0:
			clear(data[at:][:block.ChecksumBlock])
		case len(p) < block.ChecksumBlock:
			return errPayload
		default:
			p = p[copy(data[at:][:block.ChecksumBlock], p):]
		}
	}
	if len(p) > 0 {
		return errPayload
	}
	return nil
}
