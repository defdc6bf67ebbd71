package transfer

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Export writes a snapshot, or a volume as it is during the call, as a raw image. Repeating the call
// resumes it.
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
	e := export{Cluster: c, out: out, prefix: "export-" + key, consumer: "gabion-export-" + key}
	d, err := e.openSource(ctx, v)
	var w Written
	if err == nil {
		w = Written{to.Path, d.volume.GetSize(), int(d.volume.GetPolicy().GetBlockSize()), takenAt(d.volume)}
		write := contentOfImage(d, w.Size)
		if o.AllowIncomplete {
			write = contentAroundLoss(d, w.Size)
		}
		if err = e.carryOver(ctx, d, o.Progress); err == nil {
			err = fillOutput(ctx, out, contentID(d.volume), w.Size, write, o.Progress)
		}
		d.abandon(ctx)
	}
	if slices.ContainsFunc(e.snapshots, e.holdsPartOf) && failed(err) && backup.LostIn(err) == nil {
		c.noticef("%s and the snapshots %s-* are kept, so that repeating the command resumes", to.Path+partialSuffix, e.prefix)
	} else if len(e.snapshots) > 0 { // before the commit, after which no repetition would get this far
		e.keepOnly(ctx, nil)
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

// maxExportSnapshots bounds the snapshots of attempts that keep failing before they have carried over.
const maxExportSnapshots = 4

type export struct {
	Cluster
	out              output
	prefix, consumer string
	snapshots        []*metapb.Volume // the temporary ones, whose names have the prefix
}

// openSource attaches v if it is a snapshot, and otherwise a new snapshot of v.
func (e *export) openSource(ctx context.Context, v *metapb.Volume) (_ *device, err error) {
	if v.GetSnapshot() {
		return e.open(ctx, v.GetId(), e.consumer, true)
	}
	if e.snapshots, err = e.snapshotsOf(ctx, v.GetId(), e.prefix); err != nil {
		return nil, err
	}
	now, err := e.snapshotToCopy(ctx, v, fmt.Sprintf("%s-%.8s", e.prefix, block.NewUUID()), "")
	if err != nil {
		return nil, err
	}
	d, err := e.open(ctx, now.GetId(), e.consumer, true)
	if err != nil {
		e.discard(ctx, now, e.consumer)
		return nil, err
	}
	e.snapshots = append(e.snapshots, d.volume) // with its present cache epoch
	return d, nil
}

func (e *export) resumeAt(snapshot *metapb.Volume) int64 {
	return e.out.resumeAt(contentID(snapshot), snapshot.GetSize())
}

func (e *export) holdsPartOf(snapshot *metapb.Volume) bool { return e.resumeAt(snapshot) > 0 }

// carryOver turns the part of the image that earlier attempts have written into a part of d, and
// deletes their snapshots.
func (e *export) carryOver(ctx context.Context, d *device, report backup.ProgressFunc) error {
	i, size := slices.IndexFunc(e.snapshots, e.holdsPartOf), d.volume.GetSize()
	if file, ok := e.out.(*partial); ok && i >= 0 && e.snapshots[i].GetSize() == size && len(e.snapshots) <= maxExportSnapshots {
		e.noticef("resuming the export, with the changes since the last attempt")
		var err error
		for _, s := range e.snapshots { // an attempt that was killed here has left blocks of its snapshot
			if err == nil && !s.GetSource().GetPending() {
				changes := d.changedSince(ctx, contentID(s), 0)
				err = compare(ctx, d.reader(), reader{file.readAt, size}, changes, report, file.WriteAt)
			}
		}
		if err == nil {
			err = file.adopt(contentID(d.volume), size, e.resumeAt(e.snapshots[i]))
		}
		if err != nil && backup.LostIn(err) == nil { // no offset may pass a lost block, so the export starts again
			return err
		}
	}
	e.keepOnly(ctx, d.volume)
	return nil
}

// keepOnly deletes the temporary snapshots other than one, which may be nil.
func (e *export) keepOnly(ctx context.Context, keep *metapb.Volume) {
	e.snapshots = slices.DeleteFunc(e.snapshots, func(s *metapb.Volume) bool {
		if s != keep {
			e.discard(ctx, s, e.consumer)
		}
		return s != keep
	})
}
