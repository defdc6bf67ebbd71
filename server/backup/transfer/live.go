package transfer

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The parts of a live restore outside the primary; see server/primary/RESTORES.md.

const (
	livePoll = 100 * time.Millisecond
	// nextPieces is what a fill reserves at a time if all that it may need does not fit.
	nextPieces = 64 << 20
)

// RestoreLive is like Restore, but returns as soon as the volume can be attached. The servers fill it.
func (c Cluster) RestoreLive(ctx context.Context, from remote.Target, id string, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	b, err := Restorable(ctx, from, id)
	if err != nil {
		return nil, err
	}
	v, err := c.createFor(ctx, b, in, &metapb.Load{Target: from.Name, Backup: b.ID, Live: true})
	if err == nil && !v.Loading() {
		c.noticef("volume %q was restored from backup %s earlier, and keeps what has been written to it since", v.GetName(), b.ID)
	}
	for failure := ""; err == nil && v.Loading(); {
		switch l := v.GetLoad(); {
		case l.GetSuspended():
			return nil, suspended(v)
		case l.GetPermanent():
			_, err = call(ctx, c.API.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: byID(v.GetId())})
			cause := block.ErrPrecondition
			if strings.Contains(l.GetFailure(), block.ErrNoSpace.Error()) { // the load has only the text of its failure
				cause = block.ErrNoSpace
			}
			return nil, errors.Join(fmt.Errorf("%w: volume %q was not restored: %s", cause, v.GetName(), l.GetFailure()), err)
		case l.GetFailure() != failure:
			failure = l.GetFailure()
			c.noticef("the cluster will try again: %s", failure)
		}
		wait.Sleep(ctx, livePoll)
		var r *metapb.GetVolumeResponse
		r, err = c.volume(ctx, v.GetId())
		v = r.GetVolume()
	}
	return v, err
}

// beginFill admits the space of a live restore, and finishes its load without writing.
func (c Cluster) beginFill(ctx context.Context, repo *backup.Repository, b backup.Backup, seen *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	reader, err := repo.OpenReader(ctx, b.ID, backup.NewReadCache())
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	l, v, err := c.begin(ctx, seen)
	if err != nil || !v.Loading() {
		return v, err
	}
	err = (&device{cluster: c, volume: v}).reserve(ctx, func(e *backup.Estimate) error {
		if e.Every > 0 {
			return repo.Estimate(ctx, b.ID, nil, backup.UpdateOptions{Progress: report}, e)
		}
		reader.Bound(e, block.RangeSet{0, b.Size}) // it reads no index, so its time does not depend on the size
		return nil
	})
	if err != nil {
		return nil, err
	}
	return l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FINISH, Offset: b.Size})
}

// Fill supplies the primary of a live restore with pieces. It is safe for concurrent use.
type Fill struct {
	reader *backup.Reader

	mu      sync.Mutex
	space   *reservation
	refusal error // of the last renewal
}

// OpenFill opens the backup of a volume. The result works until ctx ends.
func (c Cluster) OpenFill(ctx context.Context, repo *backup.Repository, v *metapb.Volume, cache *backup.ReadCache) (*Fill, error) {
	space, err := c.newReservation(ctx, v, metapb.ReserveSpaceRequest_CHECK_UNSPECIFIED)
	if err != nil {
		return nil, err
	}
	reader, err := repo.OpenReader(ctx, v.GetLoad().GetBackup(), cache)
	if err != nil {
		return nil, err
	}
	return &Fill{reader: reader, space: space}, nil
}

// Fetch reads a range of the backup.
func (f *Fill) Fetch(r block.Range) (block.Piece, error) { return f.reader.Fetch(r) }

// Reserve holds the space for what a volume still lacks. It fails unless at least the next pieces fit.
func (f *Fill) Reserve(ctx context.Context, v *metapb.Volume, next int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	r := f.space
	if v.Preallocated() || time.Now().Before(r.renewAt) {
		return f.refusal
	}
	bound := &backup.Estimate{Unit: r.groupSize}
	f.reader.Bound(bound, v.Missing())
	r.left, r.loose, r.accepted, r.renewAt = bound.Bytes, true, true, time.Now().Add(renewEvery)
	if _, f.refusal = r.request(ctx, 0, 0); errors.Is(f.refusal, block.ErrNoSpace) { // the real need may still fit
		r.left, r.loose, r.renewAt = nil, false, time.Now().Add(freeLasts)
		_, f.refusal = r.request(ctx, next/r.groupSize, min(nextPieces, v.Missing().Bytes()))
	}
	return f.refusal
}

// Release ends the reservation.
func (f *Fill) Release(ctx context.Context) { f.space.release(ctx) }
