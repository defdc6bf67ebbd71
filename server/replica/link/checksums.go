package link

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	inspectedSize = 17 // bytes that describe a block
	verdictSize   = 13 // bytes of a verdict
	maxBlocks     = block.MaxFill / block.ChecksumBlock

	expectsBit = 0x80 // in the condition's byte
)

// Inspect describes each block of a range in found.
func (c *Client) Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error {
	if !q.Skip.Empty() {
		return c.Fetch(ctx, q, found, nil)
	}
	if int64(len(found))*block.ChecksumBlock != q.Length {
		return fmt.Errorf("%w: room for %d blocks, but %d bytes to inspect", block.ErrInvalid, len(found), q.Length)
	}
	answer, err := c.do(ctx, request{
		op: opInspect, flags: uint8(bit(q.Uncached, flagUncached)), generation: q.Generation, number: q.Seed,
		offset: q.Offset, length: q.Length,
	}, nil)
	if err != nil {
		return err
	}
	return decodeInspected(answer, found)
}

// Resolve carries out verdicts on inspected blocks. If ctx ends first the connection is closed,
// because a late verdict could apply to newer content.
func (c *Client) Resolve(ctx context.Context, g block.Generation, verdicts []block.Verdict) error {
	if err := block.ValidateVerdicts(verdicts); err != nil {
		return err
	}
	payload := encode(verdicts)
	return c.closeIfLate(ctx, c.run(ctx, request{op: opResolve, generation: g, payload: len(payload)}, payload))
}

// Stale lists the regions whose checksums a crash would make uncertain now.
func (c *Client) Stale(ctx context.Context, g block.Generation) ([]block.DirtyExtent, error) {
	answer, err := c.do(ctx, request{op: opStale, generation: g}, nil)
	if err != nil {
		return nil, err
	}
	return decodeDirtyExtents(answer)
}

func (c *conn) resolve(j *job) error {
	verdicts := listOf[block.Verdict](j.io.Data)
	if err := block.ValidateVerdicts(verdicts); err != nil {
		return err
	}
	return c.replica.Resolve(c.ctx, j.generation, verdicts)
}

// inspection returns the fields of an inspection or a fetch that are in the header.
func (r *request) inspection() block.Inspection {
	return block.Inspection{Generation: r.generation, Seed: r.number, Offset: r.offset, Length: r.length, Uncached: r.flags&flagUncached != 0}
}

// putInspected omits the good blocks of zeros at the end, so a hole takes no bytes.
func putInspected(found []block.Inspected) []byte {
	for len(found) > 0 && found[len(found)-1] == (block.Inspected{}) {
		found = found[:len(found)-1]
	}
	p := make([]byte, 0, inspectedSize*len(found))
	for _, b := range found {
		p = appendInspected(p, b)
	}
	return p
}

func appendInspected(p []byte, b block.Inspected) []byte {
	p = append(p, byte(b.Condition)|byte(bit(b.Expects, expectsBit)))
	return le.AppendUint32(le.AppendUint32(le.AppendUint64(p, b.Hash), b.Sum), b.Expected)
}

func decodeInspected(p []byte, found []block.Inspected) error {
	if len(p)%inspectedSize != 0 || len(p) > inspectedSize*len(found) {
		return errPayload
	}
	clear(found)
	for n := range len(p) / inspectedSize {
		b := p[n*inspectedSize:]
		found[n] = block.Inspected{
			Condition: block.Condition(b[0] &^ expectsBit), Expects: b[0]&expectsBit != 0,
			Hash: le.Uint64(b[1:]), Sum: le.Uint32(b[9:]), Expected: le.Uint32(b[13:]),
		}
		if found[n].Condition > block.Unreadable {
			return errPayload
		}
	}
	return nil
}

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
	}, encode(blocks[:]))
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
