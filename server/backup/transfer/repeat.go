package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// compareConsumer is the same for all comparisons, so that one ends the attachment of a killed one.
const compareConsumer = "gabion-compare"

// errDiffers ends a comparison at the first difference.
var errDiffers = errors.New("the contents differ")

// repeated turns the comparison of an earlier call's result with its origin into the result of this
// call; see "Repeated commands" in DESIGN.md.
func repeated(what string, made *metapb.Volume, origin string, compared error) error {
	if compared == nil {
		return nil
	}
	what += " was created at " + units.FormatTime(time.Unix(0, made.GetCreatedAt()).Local())
	if !errors.Is(compared, errDiffers) {
		return fmt.Errorf("%s, and cannot be compared with %s: %w", what, origin, compared)
	}
	return fmt.Errorf("%w: %s, and now differs from %s: use another name, or delete it first", block.ErrExists, what, origin)
}

// checkLoaded returns ErrExists unless a volume that an earlier call has filled still has that content.
func (c Cluster) checkLoaded(ctx context.Context, v *metapb.Volume, compare func(*device) error) error {
	err := c.withSnapshot(ctx, v, func(now *metapb.Volume) error { return c.withDevice(ctx, now, compare) })
	if err == nil {
		c.noticef("volume %q was already loaded from %s, and still has that content", v.GetName(), v.GetLoad().Content())
	}
	return repeated(fmt.Sprintf("volume %q", v.GetName()), v, v.GetLoad().Content(), err)
}

// withSnapshot calls f with a temporary snapshot of a volume, or with v itself if that is a snapshot.
func (c Cluster) withSnapshot(ctx context.Context, v *metapb.Volume, f func(*metapb.Volume) error) error {
	if v.GetSnapshot() {
		return f(v)
	}
	name := "compare-" + digest(v.GetId())
	left, err := c.named(ctx, name) // by a killed call
	if left.GetSnapshot() && left.GetSource().GetVolumeId() == v.GetId() {
		err = c.deleteSnapshot(ctx, left, compareConsumer)
	}
	if err != nil {
		return err
	}
	now, err := c.snapshot(ctx, v, name, "")
	if err != nil {
		return err
	}
	defer c.discard(ctx, now, compareConsumer)
	c.release(ctx, now) // so that the cluster can reclaim it if this process is killed
	return f(now)
}

// withDevice attaches a snapshot while f runs.
func (c Cluster) withDevice(ctx context.Context, snapshot *metapb.Volume, f func(*device) error) error {
	d, err := c.open(ctx, snapshot.GetId(), compareConsumer, true)
	if err != nil {
		return err
	}
	defer d.abandon(ctx)
	return f(d)
}

// readOnly is a mirror that ends an update at the first block that the update would change.
type readOnly struct{ mirror }

func (readOnly) WriteAt(context.Context, []byte, int64) error { return errDiffers }

func (readOnly) Zero(context.Context, backup.Range) error { return errDiffers }

// reader is an image of some size, which compare extends with zeros.
type reader struct {
	readAt func(ctx context.Context, p []byte, offset int64) error
	size   int64
}

func (d *device) reader() reader { return reader{d.ReadAt, d.volume.GetSize()} }

func (r reader) read(ctx context.Context, p []byte, offset int64) error {
	n := min(int64(len(p)), max(0, r.size-offset))
	if clear(p[n:]); n == 0 {
		return nil
	}
	return r.readAt(ctx, p[:n], offset)
}

// changedSince yields the ranges in which a snapshot may differ from other content. It marks none as
// zeros, because the other content may have data there.
func (d *device) changedSince(ctx context.Context, content string, from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		for r, err := range (source{d}).Changes(ctx, content, from) {
			if r.Zero = false; !yield(r, err) {
				return
			}
		}
	}
}

// compare reads some ranges of two images, and calls differs with each piece of want that have lacks.
// The calls are concurrent.
func compare(ctx context.Context, want, have reader, ranges iter.Seq2[backup.Change, error], report backup.ProgressFunc,
	differs func(ctx context.Context, p []byte, offset int64) error,
) error {
	return eachPiece(ctx, ranges, have.size, report, func(p []byte, offset int64) error {
		old := make([]byte, len(p))
		if err := errors.Join(want.read(ctx, p, offset), have.read(ctx, old, offset)); err != nil || bytes.Equal(p, old) {
			return err
		}
		return differs(ctx, p, offset)
	})
}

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
