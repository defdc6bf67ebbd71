package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Import creates a volume with the content of a raw image. The size and the block size default to
// the image's; a requested size excludes the encryption header. For an unchanged, uncompressed file,
// repeating the call resumes, or returns the finished volume if that still has the content. For any
// other input it starts again, or returns ErrExists, or ErrInUse if an import of standard input may
// still be running.
func (c Cluster) Import(ctx context.Context, from *Input, in *metapb.CreateVolumeRequest, report backup.ProgressFunc) (*metapb.Volume, error) {
	in = proto.CloneOf(in)
	in.Policy, in.Load = cmp.Or(in.Policy, &metapb.Policy{}), &metapb.Load{Origin: from.origin}
	if in.Policy.Encrypted && !from.luks {
		return nil, fmt.Errorf("%w: an import does not encrypt, and %s is not a LUKS2 container: omit --encrypted, or copy the data to an attached encrypted volume",
			block.ErrInvalid, from.name)
	}
	earlier, err := c.earlierImport(ctx, from, in.GetName())
	if err != nil {
		return nil, err
	}
	if in.Size, err = c.importSize(ctx, from, in); err != nil {
		return nil, err
	}
	if from.identified { // a load keeps the block size that it began with
		in.Policy.BlockSize = cmp.Or(in.Policy.BlockSize, earlier.GetPolicy().GetBlockSize())
	} else {
		in.Load.Origin += fmt.Sprintf(" (%s)", digest(block.NewUUID().String())) // no other attempt may continue this one
		if err := c.deletePartial(ctx, from, earlier); err != nil {
			return nil, err
		}
	}
	if from.header.name == "" {
		c.noticef("%s starts with no partition table or file system that the import knows, so nothing confirms that it is a whole disk image", from.name)
	}
	image := sectorsOf(from.head, from.deviceSector, cmp.Or(from.size, in.Size))
	in.Policy.BlockSize = c.importBlockSize(image, in.Policy.BlockSize)
	v, err := c.create(ctx, in)
	if err != nil {
		return v, err
	}
	if !v.Loading() {
		return v, c.checkLoaded(ctx, v, func(d *device) error {
			image := reader{from.ReadAt, from.size}
			if err := compare(ctx, image, d.reader(), d.ranges(0), report, readOnly{}.WriteAt); err != nil {
				return err
			}
			return compare(ctx, image, d.reader(), from.ranges(0), report, readOnly{}.WriteAt) // the volume may have holes there
		})
	}
	write := intoBlank(contentOfImage(from, from.size), measureImage(from))
	if from.isStream() {
		write = intoBlank(c.contentOfStream(from, v), nil)
	}
	return c.load(ctx, v, func(ctx context.Context, to *device, offset int64, report backup.ProgressFunc) error {
		if err := write(ctx, to, offset, report); err != nil {
			return err
		}
		return from.checkUnchanged()
	}, report)
}

// earlierImport returns the volume with a name if it has the input's origin, and otherwise nil.
func (c Cluster) earlierImport(ctx context.Context, from *Input, name string) (*metapb.Volume, error) {
	switch v, err := c.named(ctx, name); {
	case err != nil:
		return nil, err
	case !strings.HasPrefix(v.GetLoad().GetOrigin(), from.origin):
		return nil, nil
	case !from.identified && !v.Loading():
		return nil, alreadyImported(v)
	default:
		return v, nil
	}
}

func alreadyImported(v *metapb.Volume) error {
	return fmt.Errorf("%w: volume %q was already imported from %s, whose content may have changed: use another name, or delete the volume",
		block.ErrExists, v.GetName(), v.GetLoad().GetOrigin())
}

// checkAbandoned returns ErrInUse if a volume's loader is attached, or has detached only to finish.
func (c Cluster) checkAbandoned(ctx context.Context, volumeID string) error {
	r, err := c.volume(ctx, volumeID)
	if err != nil {
		return err
	}
	v := r.GetVolume()
	finishing := v.Loaded() == v.GetSize() && v.GetLoad().GetFailure() == ""
	if !v.Loading() || len(r.GetAttachments()) == 0 && !finishing {
		return nil
	}
	return fmt.Errorf("%w: another import of standard input into volume %q may still be running: use another name, or, if it was killed, "+
		"delete the volume with `gabion volume delete %s`", block.ErrInUse, v.GetName(), volumeID)
}

// deletePartial deletes a partly loaded volume, which may be nil.
func (c Cluster) deletePartial(ctx context.Context, from *Input, v *metapb.Volume) error {
	if v == nil {
		return nil
	}
	if from.origin == standardInput { // all pipes share that origin, and none can be read again
		if err := c.checkAbandoned(ctx, v.GetId()); err != nil {
			return err
		}
	}
	// Once fenced, the earlier loader cannot finish, so the deletion cannot hit a usable volume.
	_, v, err := c.begin(ctx, v)
	if err != nil {
		return err
	}
	if !v.Loading() {
		return alreadyImported(v)
	}
	c.noticef("the input may have changed since the earlier attempt, so the import starts again")
	if _, err := call(ctx, c.API.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: byID(v.GetId())}); !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return nil
}

// importSize returns the volume's stored size, which a load cannot change later.
func (c Cluster) importSize(ctx context.Context, from *Input, in *metapb.CreateVolumeRequest) (int64, error) {
	size, err := in.GetPolicy().StoredSize(in.GetSize())
	switch {
	case err != nil:
		return 0, err
	case size != 0 && size < from.size:
		return 0, fmt.Errorf("%w: %s needs a volume of at least %d bytes", block.ErrInvalid, from.name, in.GetPolicy().UsableSize(from.size))
	case size != 0 && size < from.header.length && !from.raw: // do not wait for the end of a stream
		return 0, fmt.Errorf("%w: --size is %d, but the image in %s has at least %d bytes according to %s: give its whole length",
			block.ErrInvalid, in.GetSize(), from.name, from.header.length, from.header.name)
	case size != 0 || from.size != 0:
		return cmp.Or(size, from.size), nil
	case from.pipe:
		return 0, fmt.Errorf("%w: the size of %s is unknown until it ends: give the image's size with --size, or import a file", block.ErrInvalid, from.name)
	}
	c.noticef("decompressing %s once to find its size; --size skips this", from.name)
	length, err := io.Copy(io.Discard, from.newStream(ctx))
	if err != nil {
		return 0, err
	}
	from.size = roundUp(length)
	return from.size, from.checkSize()
}

// importBlockSize returns the chosen block size, or else the image's, or 0 for the default.
func (c Cluster) importBlockSize(image header, chosen uint32) uint32 {
	switch {
	case image.sector == 0 || image.sector == chosen, image.name == "" && chosen != 0:
	case image.name == "":
		c.noticef("the volume's block size is %d, because the image does not state one", image.sector)
	case chosen == 0:
		c.noticef("the volume's block size is %d, to match the image: %s needs that", image.sector, image.name)
	default:
		c.noticef("warning: the volume's block size is %d, so a kernel may not find the image's partitions or mount it: "+
			"%s needs a volume imported with --block-size %d", chosen, image.name, image.sector)
	}
	return cmp.Or(chosen, image.sector)
}

// contentOfStream copies a stream to a volume, always from the start.
func (c Cluster) contentOfStream(in *Input, v *metapb.Volume) content {
	return func(ctx context.Context, to backup.Sink, _ int64, report backup.ProgressFunc) error {
		var from io.Reader
		switch {
		case !in.pipe:
			from = in.newStream(ctx)
		case in.unread == nil:
			return fmt.Errorf("%w: %s cannot be read twice: repeat the command", block.ErrUnavailable, in.name)
		default:
			from, in.unread = in.unread, nil
		}
		size, usable := v.GetSize(), v.GetPolicy().UsableSize
		length, err := copyStream(ctx, from, to, size, report)
		switch {
		case errors.Is(err, errOverflow):
			return fmt.Errorf("%w: the image in %s needs a volume of more than %d bytes: repeat the command with a larger --size", block.ErrInvalid, in.name, usable(size))
		case err == nil && in.pipe && roundUp(length) != size: // a compressor completes its data even if its own source died
			return fmt.Errorf("%w: %s ended after %d of %d bytes: check the program that wrote it; if the image is whole, repeat the command with --size %d",
				block.ErrInvalid, in.name, length, size, usable(roundUp(length)))
		case err == nil && length < size:
			c.noticef("the image in %s has %d bytes and the volume has %d, so the rest is zeros: if the image should be longer, "+
				"check the program that wrote it", in.name, length, size)
		}
		return err
	}
}
