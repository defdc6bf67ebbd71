package jobs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const (
	// piecesAtOnce is how many pieces a server's live restores fetch in the background, together.
	// Waiting requests get as many again.
	piecesAtOnce = 16
	// ratePerPiece keeps the pieces under way to what the server's rate allows in half a second.
	ratePerPiece = 8 << 20
	// reopenAfter is the age at which a failing or damaged target is opened again. An operator may have
	// corrected it. Each attempt may derive a key, and search all backups of the volume for the damage.
	reopenAfter = 10 * time.Second
	// retryOpenAfter is the same for a target that has never answered.
	retryOpenAfter = 500 * time.Millisecond
)

// Backup is the backup of a live restore that this server is the primary of.
type Backup struct {
	server   *Server
	volume   block.VolumeID
	lifetime context.Context
	cache    *backup.ReadCache
	paidAt   atomic.Pointer[time.Time] // when the server's rate allows the next background piece

	mu      sync.Mutex
	cluster *Connection    // nil until the first fetch
	fill    *transfer.Fill // nil unless the target is open
	triedAt time.Time      // of the last attempt to open it
	refusal error          // of that attempt
	doubted bool           // a fetch has failed since
}

// OpenBackup returns the backup of a volume, which works until ctx ends. It does not block.
func (s *Server) OpenBackup(ctx context.Context, volume block.VolumeID) *Backup {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cache == nil {
		s.cache = backup.NewReadCache()
	}
	b := &Backup{server: s, volume: volume, lifetime: ctx, cache: s.cache}
	b.paidAt.Store(new(time.Time))
	s.fills[b] = true
	context.AfterFunc(ctx, b.close)
	return b
}

func (b *Backup) close() {
	s := b.server
	s.mu.Lock()
	if delete(s.fills, b); len(s.fills) == 0 {
		s.cache = nil
	}
	s.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.fill != nil {
		b.fill.Release(b.lifetime)
	}
	if b.cluster != nil {
		_ = b.cluster.Close()
	}
}

// Windows returns the volume's share of the server's pieces. The background gets none while it is
// ahead of the server's rate, or the volume is deleted.
func (b *Backup) Windows() (background, urgent int) {
	s, fills := b.server, 1
	deleted := s.View().Volume(b.volume).GetDeletion() != nil
	s.mu.Lock()
	for other, active := range s.fills {
		if other == b {
			s.fills[b] = !deleted
		} else if active {
			fills++
		}
	}
	s.mu.Unlock()
	background, urgent = piecesAtOnce, max(piecesAtOnce/fills, 2)
	if time.Now().Before(*b.paidAt.Load()) || deleted {
		return 0, urgent
	}
	if s.Rate > 0 {
		background = min(background, int(s.Rate/ratePerPiece))
	}
	return max(background/fills, 1), urgent
}

// Fetch reads a range of the backup. Unless it is urgent, it needs room on the disks, and counts
// towards the server's rate.
func (b *Backup) Fetch(ctx context.Context, r block.Range, urgent bool) (piece block.Piece, err error) {
	s := b.server
	fill, err := b.open()
	if errors.Is(err, block.ErrCorrupt) { // all data depends on the root
		return block.Piece{Range: r, Damaged: r.Set(), Damage: err}, nil
	}
	if v := s.View().Volume(b.volume); err == nil && !urgent && v.Filling() { // the view may lag
		err = fill.Reserve(ctx, v, r.Offset)
	}
	if err == nil {
		if piece, err = fill.Fetch(r); err != nil {
			b.doubt()
		}
	}
	if err != nil {
		return piece, fmt.Errorf("node %q: %w", s.Node, err)
	}
	for owed := piece.Written.Bytes(); owed > 0 && !urgent && s.limiter != nil; owed -= MinRate {
		b.paidAt.Store(new(time.Now().Add(s.limiter.ReserveN(time.Now(), int(min(owed, MinRate))).Delay())))
	}
	return piece, nil
}

// open returns the open target. It replaces one that has failed, if it can.
func (b *Backup) open() (*transfer.Fill, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	pause := reopenAfter
	if b.fill == nil && !errors.Is(b.refusal, block.ErrCorrupt) {
		pause = retryOpenAfter
	}
	if err := b.lifetime.Err(); err != nil {
		return nil, err
	}
	if (b.fill == nil || b.doubted) && time.Since(b.triedAt) >= pause {
		fill, err := b.openAnew()
		b.fill, b.triedAt, b.refusal, b.doubted = cmp.Or(fill, b.fill), time.Now(), err, false
	}
	if b.fill == nil {
		return nil, b.refusal
	}
	return b.fill, nil
}

func (b *Backup) openAnew() (_ *transfer.Fill, err error) {
	if b.cluster == nil { // it must outlast the lifetime, to release the space
		if b.cluster, err = b.server.Connect(context.WithoutCancel(b.lifetime)); err != nil {
			return nil, err
		}
	}
	v, err := b.cluster.volume(b.lifetime, b.volume.String())
	if err != nil {
		return nil, err
	}
	t, err := b.server.Repositories().Open(b.lifetime, v.GetLoad().GetTarget(), Read)
	if err != nil {
		return nil, err
	}
	return b.cluster.OpenFill(b.lifetime, t.Repository, v, b.cache)
}

func (b *Backup) doubt() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.doubted = true
}
