package backup

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Samples holds one finished backup of each volume in a repository, which shows the volume's claim.
// It is safe for concurrent use.
type Samples struct {
	mu       sync.Mutex
	byID     map[backupID]Backup
	listedAt time.Time
}

// OfClaim returns the samples of the volumes that record a claim. If they are older than maxAge, it
// lists the repository, and reads a record for each volume that is new or has lost its sample.
func (s *Samples) OfClaim(ctx context.Context, r *Repository, claim string, now time.Time, maxAge time.Duration) (found []Backup, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.listedAt).Abs() >= maxAge {
		if err := s.refresh(ctx, r); err != nil {
			return nil, err
		}
		s.listedAt = now
	}
	for _, b := range s.byID {
		if b.Claim() == claim {
			found = append(found, b)
		}
	}
	return found, nil
}

func (s *Samples) refresh(ctx context.Context, r *Repository) error {
	listed, err := r.listRecords(ctx, recordRoot, 1)
	if err != nil {
		return err
	}
	finished := slices.DeleteFunc(listed.started(), func(id backupID) bool { return !listed.has(id, manifestRecord) })
	samples, sampled, unread := map[backupID]Backup{}, map[group]bool{}, recordSet{}
	for _, id := range finished {
		if b, ok := s.byID[id]; ok {
			samples[id], sampled[id.group] = b, true
		}
	}
	for _, id := range finished {
		if !sampled[id.group] {
			unread[name{id: id, record: startRecord}], sampled[id.group] = true, true
		}
	}
	read, err := r.describeAll(ctx, unread)
	if err != nil {
		return err
	}
	for _, k := range read {
		if k.state == Finished {
			samples[k.id] = k.public()
		}
	}
	s.byID = samples
	return nil
}
