package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Cut takes a snapshot or makes a clone, with the content that its source has during the call.
// ErrExists: the name belongs to one of an earlier call, which has other content.
func (c Cluster) Cut(ctx context.Context, in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	earlier, err := c.named(ctx, in.GetVolume().GetName())
	if err != nil {
		return nil, err
	}
	v, err := c.API.CutVolume(ctx, in)
	if err != nil {
		return nil, err
	}
	what := fmt.Sprintf("volume %q", v.GetName())
	if v.GetSnapshot() {
		what = fmt.Sprintf("snapshot %q", v.GetName())
	}
	return v, c.checkCut(ctx, what, v, earlier)
}

// CutGroup is Cut for a group snapshot. It returns the members.
func (c Cluster) CutGroup(ctx context.Context, in *metapb.CutGroupRequest) ([]*metapb.Volume, error) {
	earlier, err := apiclient.Group(ctx, c.API, in.GetName())
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, err
	}
	r, err := c.API.CutGroup(ctx, in)
	for _, v := range r.GetSnapshots() {
		i := slices.IndexFunc(earlier, func(e *metapb.Volume) bool { return e.GetId() == v.GetId() })
		if i >= 0 && err == nil {
			err = c.checkCut(ctx, fmt.Sprintf("group snapshot %q", in.GetName()), v, earlier[i])
		}
	}
	return r.GetSnapshots(), err
}

// checkCut compares a snapshot or clone with its source, unless it was taken during this call. earlier
// is what had its name before the call, or nil.
func (c Cluster) checkCut(ctx context.Context, what string, v, earlier *metapb.Volume) error {
	if earlier.GetId() != v.GetId() || earlier.GetSource().GetTakenAt() != v.GetSource().GetTakenAt() {
		return nil
	}
	r, err := c.volume(ctx, v.GetSource().GetVolumeId())
	if neitherCanChange := earlier.GetSource().GetPending() && r.GetVolume().GetSnapshot(); err == nil && !neitherCanChange {
		err = c.withSnapshot(ctx, r.GetVolume(), func(want *metapb.Volume) error {
			return c.withSnapshot(ctx, v, func(have *metapb.Volume) error { return c.compareSnapshots(ctx, want, have) })
		})
	}
	return repeated(what, v, fmt.Sprintf("%q", v.GetSource().GetVolumeName()), err)
}

// compareSnapshots returns errDiffers unless one snapshot has the content of another, followed by
// zeros. It attaches them only if the disks cannot prove that.
func (c Cluster) compareSnapshots(ctx context.Context, want, have *metapb.Volume) error {
	if have.GetSize() < want.GetSize() {
		return errDiffers
	}
	for first, err := range client.Changes(ctx, c.API, want.GetId(), have.GetId(), 0) {
		if err != nil {
			return err
		}
		return c.withDevice(ctx, want, func(w *device) error {
			return c.withDevice(ctx, have, func(h *device) error {
				return compare(ctx, w.reader(), h.reader(), h.changedSince(ctx, w.contentID(), first.GetOffset()), nil, readOnly{}.WriteAt)
			})
		})
	}
	return nil
}
