package backup

import (
	"context"
	"encoding/json"
	"math"
)

// maxSalvage bounds an incomplete record, which has up to maxRanges ranges.
const maxSalvage = 1 << 20

// salvage is the content of an incomplete record: the manifest of all that could be read.
type salvage struct {
	record
	Missing Ranges `json:"missing"`
}

func parseSalvage(id backupID, data []byte) (*salvage, error) {
	rec, err := parseRecord(id, incompleteRecord, data)
	if err != nil {
		return nil, err
	}
	var s salvage
	if json.Unmarshal(data, &s) != nil || rec.Root == nil || len(s.Missing) == 0 || !s.Missing.valid(rec.Size) {
		return nil, damaged(id.record(incompleteRecord), "has an invalid field")
	}
	return &s, nil
}

// readSalvage returns nil if the backup has no incomplete record.
func (r *Repository) readSalvage(ctx context.Context, id backupID) (*salvage, error) {
	data, _, err := r.read(ctx, id.record(incompleteRecord), maxSalvage)
	if isMissing(err) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return parseSalvage(id, data)
}

// salvaged returns a backup as its users see it. A collection must not use the result: to it, an
// incomplete backup is an unfinished one, which keeps its own objects and its base's.
func (k known) salvaged() known {
	if k.salvage != nil {
		k.state, k.record = Incomplete, k.salvage.record
	}
	return k
}

// missing returns the ranges that an incomplete backup lacks, and nil for any other.
func (k known) missing() Ranges {
	if k.salvage == nil {
		return nil
	}
	return k.salvage.Missing
}

// buildAround continues from the checkpoint of a build that met a lost block, and stores zeros for
// all such blocks. It writes no checkpoint, because a process that resumed from one would finish a
// backup that it takes for whole.
func (c creation) buildAround(ctx context.Context, k known) (*builder, ref, Ranges, error) {
	saved, err := c.r.readCheckpoint(ctx, k)
	if err != nil {
		return nil, ref{}, nil, err
	}
	source := &lossySource{Source: c.source}
	c.source = source
	b := &builder{creation: c, backup: k, checkpoint: saved, savedAt: math.MaxInt64}
	root, err := b.build(ctx)
	return b, root, source.Lost, err
}

// lossySource accepts the zeros in place of lost blocks, and collects their ranges.
type lossySource struct {
	Source
	Losses
}

func (s *lossySource) ReadAt(ctx context.Context, p []byte, offset int64) error {
	return s.Accept(s.Source.ReadAt(ctx, p, offset))
}

// finishIncomplete writes an incomplete record in place of the manifest. The checkpoint stays: it
// tells a collection that the backup needs its base's objects.
func (c creation) finishIncomplete(ctx context.Context, k known, missing Ranges) (known, error) {
	k.salvage = &salvage{k.record, missing}
	if _, err := c.r.writeRecord(ctx, k.id, incompleteRecord, k.salvage); err != nil {
		return known{}, err
	}
	return k, c.r.checkAlive(ctx, k.id)
}
