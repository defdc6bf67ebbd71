package link

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

const comparisonSize = 81 // bytes of a comparisonHeader

// comparisonHeader has the fields of a block.Comparison that precede the bitmaps in its payload.
type comparisonHeader struct {
	Kind     block.ComparisonKind
	Sibling  block.VolumeID
	Admitted block.Generation
	Stamp    block.Stamp
	Verified [3]block.DiskID
}

// Compare executes q, and adds its result to blocks. If ctx ends first the connection is closed,
// because a late adoption could undo a fill.
func (c *Client) Compare(ctx context.Context, q block.Comparison, blocks []block.BlockSet) error {
	if err := q.Validate(len(blocks)); err != nil {
		return err
	}
	payload := append(encode(comparisonHeader{q.Kind, q.Sibling, q.Admitted, q.Stamp, q.Verified}), encode(blocks)...)
	answer, err := c.do(ctx, request{
		op: opCompare, generation: q.Generation, number: uint64(q.Sequence), offset: q.Offset, length: q.Length, payload: len(payload),
	}, payload)
	if err != nil {
		return c.closeIfLate(ctx, err)
	}
	return addBlockSets(blocks, answer, q.Length)
}

func (c *conn) compare(j *job) ([]byte, error) {
	var h comparisonHeader
	blocks := make([]block.BlockSet, blockSets(j.length))
	if decode(j.io.Data[:comparisonSize], &h) != nil || addBlockSets(blocks, j.io.Data[comparisonSize:], j.length) != nil {
		return nil, errPayload
	}
	err := c.replica.Compare(c.ctx, block.Comparison{
		Kind: h.Kind, Generation: j.generation, Sequence: block.Sequence(j.number), Offset: j.offset, Length: j.length,
		Sibling: h.Sibling, Admitted: h.Admitted, Stamp: h.Stamp, Verified: h.Verified,
	}, blocks)
	return encode(blocks), err
}

// blockSets returns the number of bitmaps that cover length bytes.
func blockSets(length int64) int { return int((length + block.MaxFill - 1) / block.MaxFill) }

// addBlockSets adds the bitmaps of a range of length bytes to sets.
func addBlockSets(sets []block.BlockSet, p []byte, length int64) error {
	if len(p) != len(sets)*blockSetSize {
		return errPayload
	}
	for n := range sets {
		s, err := decodeBlockSet(p[n*blockSetSize:][:blockSetSize], min(block.MaxFill, length-int64(n)*block.MaxFill))
		if err != nil {
			return err
		}
		sets[n] = sets[n].Union(s)
	}
	return nil
}
