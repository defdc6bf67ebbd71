package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// The limits of DiffSnapshots; see server/replica/CHANGES.md.
const (
	diffPageRanges = 8192        // a page ends with the step that reaches this many ranges
	diffPageTime   = time.Second // or with the step that ends after this time
	diffAttempts   = 8           // for one step, while the snapshots' metadata keeps changing
)

// DiffImages implements the API, for the disks of this server.
func (s *Service) DiffImages(ctx context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	if s.config.DiffImages == nil {
		return nil, fmt.Errorf("%w: this server cannot have disks", block.ErrPrecondition)
	}
	return s.config.DiffImages(ctx, in)
}

// DiffSnapshots implements the API.
func (s *Service) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest) (*metapb.DiffSnapshotsResponse, error) {
	d := &diff{Service: s, request: in, silent: map[string]bool{}}
	if err := d.refresh(ctx); err != nil {
		return nil, err
	}
	page := &metapb.DiffSnapshotsResponse{NextOffset: in.GetOffset(), Size: d.snapshot.GetSize()}
	if off := in.GetOffset(); off < 0 || off > page.Size || off%block.SizeQuantum != 0 {
		return nil, fmt.Errorf("%w: offset %d is not a multiple of %d within the %d bytes of snapshot %q",
			block.ErrInvalid, off, block.SizeQuantum, page.Size, d.snapshot.GetName())
	}
	if d.base.id == d.snapshot.id {
		page.NextOffset = page.Size
	}
	for began := time.Now(); page.NextOffset < page.Size; {
		end, allocated := d.stepAt(page.NextOffset)
		if !allocated {
			page.NextOffset = end
			continue
		}
		m, err := d.verifiedStep(ctx, page.NextOffset, end)
		if err != nil {
			return nil, err
		}
		page.Ranges, page.NextOffset = append(page.Ranges, metapb.ChangedRanges(m)...), end
		if len(page.Ranges) >= diffPageRanges || time.Since(began) >= diffPageTime {
			break
		}
	}
	return page, nil
}

// diff is the work on one page of DiffSnapshots.
type diff struct {
	*Service
	request        *metapb.DiffSnapshotsRequest
	view           *metadata.View
	base, snapshot compared        // as of view; the zero base stands for zeros
	silent         map[string]bool // ids of the disks that have failed to answer
}

// compared is one of the two snapshots.
type compared struct {
	*metapb.Volume
	id block.VolumeID
}

// refresh reads both snapshots linearizably.
func (d *diff) refresh(ctx context.Context) (err error) {
	if d.view, err = d.cluster(ctx); err != nil {
		return err
	}
	if d.request.GetBaseId() != "" {
		if d.base, err = findCompared(d.view, d.request.GetBaseId()); err != nil {
			return err
		}
	}
	d.snapshot, err = findCompared(d.view, d.request.GetSnapshotId())
	return err
}

func findCompared(v *metadata.View, text string) (compared, error) {
	vol, id, err := findID(v, text)
	switch {
	case err != nil:
	case !vol.GetSnapshot():
		err = fmt.Errorf("%w: %q is a volume, and only snapshots can be compared: take one with `gabion snapshot create`", block.ErrInvalid, vol.GetName())
	case vol.GetSource().GetPending():
		err = fmt.Errorf("%w: snapshot %q is still being created: try again when that has finished", block.ErrUnavailable, vol.GetName())
	case vol.GetRecovery() != nil:
		err = fmt.Errorf("%w: snapshot %q is closed after a quorum recovery: see `gabion recovery status`", block.ErrUnavailable, vol.GetName())
	}
	return compared{vol, id}, err
}

// stepAt returns the end of the step that begins at off, and whether either snapshot has an extent
// group there. A step lies within one extent group, and on one side of the base's end.
func (d *diff) stepAt(off int64) (end int64, allocated bool) {
	g := d.view.Geometry()
	end = min((int64(g.Run(off))+1)*g.RunSize(), off+block.MaxDiff, d.snapshot.GetSize())
	if size := d.base.GetSize(); off < size {
		end = min(end, size)
	}
	return end, d.runOf(d.base, off) != nil || d.runOf(d.snapshot, off) != nil
}

// runOf returns a snapshot's extent group at an offset, or nil if it has only zeros there.
func (d *diff) runOf(c compared, off int64) *metapb.Run {
	if off >= c.GetSize() {
		return nil
	}
	return d.view.Run(c.id, d.view.Geometry().Run(off))
}

// verifiedStep compares a range while neither snapshot changes its version, so that no image was
// moved, resynced or deleted under the comparison.
func (d *diff) verifiedStep(ctx context.Context, off, end int64) (*block.ChangeMap, error) {
	for attempt := 1; ; attempt++ {
		m, err := block.NewChangeMap(off, end-off)
		if err != nil {
			return nil, err
		}
		base, snapshot := d.base.GetVersion(), d.snapshot.GetVersion()
		d.step(ctx, m)
		if err := d.refresh(ctx); err != nil {
			return nil, err
		}
		if d.base.GetVersion() == base && d.snapshot.GetVersion() == snapshot {
			return m, nil
		}
		if attempt == diffAttempts {
			m.Mark(off, end-off, block.AssumeChanged)
			return m, nil
		}
	}
}
