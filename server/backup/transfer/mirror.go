package transfer

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// mirror is an attached volume that has older content. It implements backup.Mirror.
type mirror struct{ *device }

// apply writes and flushes the round that the standby has begun.
func (m mirror) apply(ctx context.Context, repo *backup.Repository, s *metapb.Standby, report backup.ProgressFunc) error {
	round, base := s.GetApplying(), ""
	if round.GetCacheEpoch() != m.volume.GetCacheEpoch() { // its snapshot would be refused
		return fmt.Errorf("%w: opening volume %q raised its cache epoch", block.ErrCacheLost, m.volume.GetName())
	}
	if round.GetIncremental() {
		base = s.GetApplied().GetBackup()
	}
	if err := differencesOf(repo, round.GetBackup(), base)(ctx, m.device, 0, report); err != nil {
		return err
	}
	if err := m.conn.Flush(); err != nil {
		return fmt.Errorf("flushing volume %q: %w", m.volume.GetName(), err)
	}
	return nil
}

func (m mirror) Size() int64 { return m.volume.GetSize() }

func (m mirror) Preallocated() bool { return m.volume.Preallocated() }

func (m mirror) Spend(ctx context.Context, offset, space int64, change func() error) error {
	return m.space.spend(ctx, offset, space, change)
}

func (m mirror) Zero(_ context.Context, r backup.Range) error {
	if err := m.conn.Zero(r.Offset, r.Length, false); err != nil {
		return fmt.Errorf("zeroing a part of volume %q: %w", m.volume.GetName(), err)
	}
	return nil
}

func (m mirror) Allocated(_ context.Context, r backup.Range) (list []backup.Range, _ error) {
	end := r.Offset + r.Length
	for c, err := range m.ranges(r.Offset) {
		if err != nil {
			return nil, err
		}
		if !c.Zero {
			list = append(list, backup.Range{Offset: c.Offset, Length: min(c.Length, end-c.Offset)})
		}
		if c.Offset+c.Length >= end {
			break
		}
	}
	return list, nil
}
