package transfer

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Cloner takes snapshots and makes clones under the names that a user has chosen. Their content is
// proven only once Check has passed, because a name may belong to the result of an earlier call.
type Cloner struct {
	repeated []repeatedClone
}

type repeatedClone struct {
	what    string
	made    *metapb.Volume
	pending bool // when this call found it
}

// Clone takes a snapshot or makes a clone, or waits for the one that has the name.
func (s *Cloner) Clone(ctx context.Context, api metapb.MetadataClient, in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	earlier, err := Cluster{API: api}.named(ctx, in.GetVolume().GetName())
	if err != nil {
		return nil, err
	}
	v, err := api.CutVolume(ctx, in)
	if in.GetSnapshot() {
		s.add(fmt.Sprintf("snapshot %q", v.GetName()), v, earlier)
	} else {
		s.add(fmt.Sprintf("volume %q", v.GetName()), v, earlier)
	}
	return v, err
}

// SnapshotGroup is Clone for a group snapshot. It returns the members.
func (s *Cloner) SnapshotGroup(ctx context.Context, api metapb.MetadataClient, in *metapb.CutGroupRequest) ([]*metapb.Volume, error) {
	earlier, err := apiclient.Group(ctx, api, in.GetName())
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, err
	}
	r, err := api.CutGroup(ctx, in)
	for _, v := range r.GetSnapshots() {
		s.add(fmt.Sprintf("group snapshot %q", in.GetName()), v, earlier...)
	}
	return r.GetSnapshots(), err
}

// add records a result for Check if it existed before the call. That includes a pending one, because its
// primary may have chosen the moment before the metadata says so.
func (s *Cloner) add(what string, made *metapb.Volume, earlier ...*metapb.Volume) {
	for _, e := range earlier {
		if e != nil && e.GetId() == made.GetId() {
			s.repeated = append(s.repeated, repeatedClone{what, made, e.GetSource().GetPending()})
		}
	}
}

// Repeated reports whether Check has anything to compare.
func (s *Cloner) Repeated() bool { return len(s.repeated) > 0 }

// Check returns ErrExists if the result of an earlier call differs from its source.
func (s *Cloner) Check(ctx context.Context, c Cluster) error {
	for _, r := range s.repeated {
		from, err := c.volume(ctx, r.made.GetSource().GetVolumeId())
		if neitherCouldChange := r.pending && from.GetVolume().GetSnapshot(); err == nil && !neitherCouldChange {
			err = c.withSnapshot(ctx, from.GetVolume(), func(want *metapb.Volume) error {
				return c.withSnapshot(ctx, r.made, func(have *metapb.Volume) error { return c.compareSnapshots(ctx, want, have) })
			})
		}
		if err != nil {
			return repeated(r.what, r.made, fmt.Sprintf("%q", r.made.GetSource().GetVolumeName()), err)
		}
	}
	return nil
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
				return compare(ctx, w.reader(), h.reader(), h.changedSince(ctx, contentID(w.volume), first.GetOffset()), nil, readOnly{}.WriteAt)
			})
		})
	}
	return nil
}
