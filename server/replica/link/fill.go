package link

import (
	"context"
	"math/rand/v2"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/block"
)

// Fill executes f and returns the blocks that the replica had to write. Unless the previous fill
// needed all its data, it offers checksums first and sends only the blocks that the disk lacks.
func (c *Client) Fill(f *block.Fill) (written block.BlockSet, err error) {
	if err := f.Validate(); err != nil {
		return written, err
	}
	rest := *f
	if f.Data != nil && f.Skip.Empty() && !c.neededAll.Load() {
		missing, err := c.sendFill(opOffer, f, putOffer(f.Data, rand.Uint64()))
		if err != nil || missing.Empty() {
			return written, err
		}
		rest.Skip = f.Blocks().Without(missing)
	}
	written, err = c.sendFill(opFill, f, putFill(&rest))
	if f.Data != nil {
		c.neededAll.Store(written == f.Blocks())
	}
	return written, err
}

func (c *Client) sendFill(op opcode, f *block.Fill, payload []byte) (block.BlockSet, error) {
	answer, err := c.do(context.Background(), request{
		op: op, flags: uint8(bit(f.Dirty, flagDirty)), generation: f.Generation, number: uint64(f.Sequence),
		offset: f.Offset, length: f.Length, payload: len(payload),
	}, payload)
	if err != nil {
		return block.BlockSet{}, err
	}
	return decodeBlockSet(answer, f.Length)
}

// IsHole reports whether a range has no allocated data.
func (c *Client) IsHole(g block.Generation, off, length int64) (bool, error) {
	answer, err := c.do(context.Background(), request{op: opIsHole, generation: g, offset: off, length: length}, nil)
	return err == nil && len(answer) == 1 && answer[0] == 1, err
}

// fill executes a fill, an offer or a query for a hole.
func (c *conn) fill(j *job) (answer []byte, err error) {
	f, payload := j.fill(), j.io.Data
	var blocks block.BlockSet
	switch j.op {
	case opIsHole:
		hole, err := c.replica.IsHole(j.generation, j.offset, j.length)
		return []byte{byte(bit(hole, 1))}, err
	case opOffer:
		words := listOf[uint64](payload) // the seed, and the checksums
		blocks, err = c.replica.Offer(f, words[0], words[1:])
	case opFill:
		scratch := c.srv.pools.Get(int(f.Length))
		defer c.srv.pools.Put(scratch)
		if err = decodeFill(f, payload, scratch.Data); err == nil {
			blocks, err = c.replica.Fill(f)
		}
	}
	return encode(blocks[:]), err
}

// fill returns the fields of a fill or offer that are in the header.
func (r *request) fill() *block.Fill {
	return &block.Fill{
		Generation: r.generation, Sequence: block.Sequence(r.number), Offset: r.offset, Length: r.length, Dirty: r.flags&flagDirty != 0,
	}
}

// putOffer encodes the seed and the checksum of each block.
func putOffer(data []byte, seed uint64) []byte {
	p := le.AppendUint64(make([]byte, 0, offerSize(int64(len(data)))), seed)
	var hash xxhash.Digest
	for ; len(data) > 0; data = data[block.FillBlock:] {
		hash.ResetWithSeed(seed)
		_, _ = hash.Write(data[:block.FillBlock]) // never fails
		p = le.AppendUint64(p, hash.Sum64())
	}
	return p
}

func offerSize(length int64) int { return 8 + 8*int(length/block.FillBlock) }

// putFill encodes a fill's data. If any blocks are skipped, it lists the others and packs them.
func putFill(f *block.Fill) []byte {
	blocks := f.Blocks()
	if blocks.Bytes() == f.Length {
		return f.Data
	}
	p := append(make([]byte, 0, blockSetSize+blocks.Bytes()), encode(blocks[:])...)
	if f.Data != nil {
		for start, end := range blocks.Ranges() {
			p = append(p, f.Data[start:end]...)
		}
	}
	return p
}

// decodeFill sets the Data and Skip of a valid fill. It unpacks into scratch, which must have room
// for the whole range.
func decodeFill(f *block.Fill, p, scratch []byte) error {
	switch int64(len(p)) {
	case 0:
		return nil
	case f.Length:
		f.Data = p
		return nil
	}
	blocks, err := decodeBlockSet(p[:min(len(p), blockSetSize)], f.Length)
	if err != nil {
		return err
	}
	f.Skip = f.Blocks().Without(blocks)
	if p = p[blockSetSize:]; len(p) == 0 {
		return nil
	}
	if int64(len(p)) != blocks.Bytes() {
		return errPayload
	}
	f.Data = scratch[:f.Length]
	for start, end := range blocks.Ranges() {
		p = p[copy(f.Data[start:end], p):]
	}
	return nil
}

// decodeBlockSet reads a set of blocks within a range of length bytes.
func decodeBlockSet(p []byte, length int64) (s block.BlockSet, err error) {
	if decode(p, s[:]) != nil || !s.Without(block.BlocksBetween(0, length)).Empty() {
		return block.BlockSet{}, errPayload
	}
	return s, nil
}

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
