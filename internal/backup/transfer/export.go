package transfer

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Export writes a snapshot, or a volume at one point in time, as a raw image. Repeating the call
// resumes, at the point in time of the first attempt.
func (c Cluster) Export(ctx context.Context, v *metapb.Volume, to Destination, o Options) (Written, error) {
	out, err := to.openFor(o)
	if err != nil {
		return Written{}, err
	}
	defer out.release()
	key, err := exportKey(v, to)
	if err != nil {
		return Written{}, err
	}
	e := export{Cluster: c, out: out, name: "export-" + key, consumer: "gabion-export-" + key}
	d, err := e.openSource(ctx, v)
	var w Written
	if err == nil {
		w = Written{to.Path, d.volume.GetSize(), int(d.volume.GetPolicy().GetBlockSize()), d.takenAt()}
		write := contentOfImage(d, w.Size)
		if o.AllowIncomplete {
			write = contentAroundLoss(d, w.Size)
		}
		err = fillOutput(ctx, out, d.contentID(), w.Size, write, o.Progress)
		d.abandon(ctx)
		if failed(err) && !d.volume.GetSnapshot() {
			out.forget()
			c.noticef(startsOver)
		}
	}
	// A snapshot cannot be healed, so resuming from one with a lost block would fail for ever.
	if s := e.temporary; s != nil && failed(err) && backup.LostIn(err) == nil && e.holdsPartOf(s) {
		c.noticef("snapshot %s and %s are kept, so that repeating the command resumes", s.GetName(), to.Path+partialSuffix)
	} else if s != nil { // before the commit, after which no repetition would get this far
		c.discard(ctx, s, e.consumer)
		out.forget()
	}
	return w.publish(out, err)
}

// exportKey identifies the exports of a volume to one destination.
func exportKey(v *metapb.Volume, to Destination) (string, error) {
	path, err := filepath.Abs(to.Path)
	if err != nil {
		return "", fileError(err)
	}
	host, err := os.Hostname()
	return digest(v.GetId(), host, path), fileError(err)
}

type export struct {
	Cluster
	out            output
	name, consumer string
	temporary      *metapb.Volume // the snapshot of that name, if the export uses one
}

// openSource opens a device whose content does not change.
func (e *export) openSource(ctx context.Context, v *metapb.Volume) (d *device, err error) {
	if v.GetSnapshot() {
		return e.open(ctx, v.GetId(), e.consumer, true)
	}
	if err := e.dropStale(ctx, v); err != nil {
		return nil, err
	}
	if e.temporary, err = e.snapshot(ctx, v, e.name); err != nil {
		return e.openDetached(ctx, v, e.consumer, err)
	}
	if d, err = e.open(ctx, e.temporary.GetId(), e.consumer, true); err == nil {
		e.temporary = d.volume // with its present cache epoch
	}
	return d, err
}

func (e *export) holdsPartOf(snapshot *metapb.Volume) bool {
	return e.out.resumeAt(contentID(snapshot.GetId(), snapshot.GetCacheEpoch()), snapshot.GetSize()) > 0
}

// dropStale deletes the snapshot of an earlier attempt, unless the output holds a part of it.
func (e *export) dropStale(ctx context.Context, v *metapb.Volume) error {
	r, err := call(ctx, e.API.GetVolume, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: e.name}})
	old := r.GetVolume()
	switch {
	case errors.Is(err, block.ErrNotFound):
		return nil
	case err != nil, !old.GetSnapshot(), old.GetSource().GetVolumeId() != v.GetId():
		return err
	case e.holdsPartOf(old):
		e.noticef("resuming the export of volume %q as of %s", v.GetName(), time.Unix(0, old.GetSource().GetTakenAt()).Format(time.DateTime))
		return nil
	}
	return e.deleteSnapshot(ctx, old, e.consumer)
}
