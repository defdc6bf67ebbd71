package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Import creates a volume with the content of a raw image. The size defaults to the image's; a
// requested size excludes the encryption header. Repeating the call resumes the import of an
// unchanged file, or returns the finished volume.
func (c Cluster) Import(ctx context.Context, from *Input, in *metapb.CreateVolumeRequest, report backup.ProgressFunc) (*metapb.Volume, error) {
	in = proto.CloneOf(in)
	size, err := in.GetPolicy().StoredSize(in.GetSize())
	if err != nil {
		return nil, err
	}
	in.Size, in.Load = cmp.Or(size, from.size), &metapb.Load{Origin: from.origin}
	switch {
	case in.Size < from.size:
		return nil, fmt.Errorf("%w: %s needs a volume of at least %d bytes", block.ErrInvalid, from.file.Name(), in.GetPolicy().UsableSize(from.size))
	case in.GetPolicy().GetEncrypted() && !from.luks:
		return nil, fmt.Errorf("%w: an import does not encrypt, and %s is not a LUKS2 container: omit --encrypted, or copy the data to an attached encrypted volume",
			block.ErrInvalid, from.file.Name())
	}
	v, err := c.create(ctx, in)
	if err == nil && from.device && v.Loading() && v.GetLoad().GetLoader() != "" && !v.GetLoad().GetSuspended() {
		v, err = c.recreate(ctx, v, in)
	}
	if err != nil || !v.Loading() {
		return v, err
	}
	write := contentOfImage(from, from.size)
	return c.load(ctx, v.GetId(), func(ctx context.Context, to backup.Sink, offset int64, report backup.ProgressFunc) error {
		if err := write(ctx, to, offset, report); err != nil {
			return err
		}
		return from.checkUnchanged()
	}, report)
}

// recreate replaces a partly loaded volume with an empty one.
func (c Cluster) recreate(ctx context.Context, v *metapb.Volume, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	// Once fenced, the earlier loader cannot finish, so the deletion cannot hit a usable volume.
	_, v, err := c.begin(ctx, v.GetId())
	if err != nil || !v.Loading() {
		return v, err
	}
	c.noticef("a block device may have changed since the earlier attempt, so the import starts again")
	if _, err := call(ctx, c.API.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: byID(v.GetId())}); err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, err
	}
	return c.create(ctx, in)
}
