package schedule

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// A standby looks for rivals after this time or this many of its intervals, whichever is less.
const (
	rivalSearchEvery     = 5 * time.Minute
	rivalSearchIntervals = 10
)

// histories is the catalog that the standbys of a target share.
type histories struct {
	mu       sync.Mutex
	catalog  backup.Catalog
	listedAt time.Time
}

// of returns a claim's history, from a listing that is younger than maxAge.
func (h *histories) of(ctx context.Context, repo *backup.Repository, claim string, now time.Time, maxAge time.Duration, progress func()) ([]succession.Backup, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if now.Sub(h.listedAt).Abs() >= maxAge {
		if err := h.catalog.Refresh(ctx, repo, progress); err != nil {
			return nil, err
		}
		h.listedAt = now
	}
	return h.catalog.History(claim), nil
}

// rivalSearch looks for other volumes of a standby's claim that may have replaced its source.
type rivalSearch struct {
	histories *histories
	ranAt     time.Time
	found     error
}

// run updates found, if that is due.
func (s *rivalSearch) run(ctx context.Context, repo *backup.Repository, standby *metapb.Volume, now time.Time, progress func()) error {
	claim := standby.GetClaim().Text()
	every := min(rivalSearchEvery, rivalSearchIntervals*time.Duration(standby.Standby().GetInterval()))
	if claim == "" || standby.Standby().GetApplied() == nil || now.Sub(s.ranAt).Abs() < every {
		return nil
	}
	history, err := s.histories.of(ctx, repo, claim, now, every, progress)
	if err == nil {
		s.ranAt, s.found = now, transfer.CheckRivals(standby, history)
	}
	return err
}
