package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The limits of DiffSnapshots; see server/replica/CHANGES.md.
const (
	diffPageRanges = 8192        // a page ends with the step that reaches this many ranges
	diffPageTime   = time.Second // or with the step that ends after this time
	diffAttempts   = 8           // for one step, while the snapshots' metadata keeps changing
)

// DiffSnapshots implements the API.
func (s *snapshotAPI) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest) (*metapb.DiffSnapshotsResponse, error) {
	d := &diff{snapshotAPI: s, request: in, silent: map[string]bool{}}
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
			if d.baseline != nil { // a revert may have removed the extent group
				page.Ranges = append(page.Ranges, &metapb.ChangedRange{Offset: page.NextOffset, Length: end - page.NextOffset, Zero: true})
			}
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
	*snapshotAPI
	request        *metapb.DiffSnapshotsRequest
	view           *metadata.View
	base, snapshot compared         // as of view; the zero base stands for zeros
	baseline       *metapb.Baseline // stands in for a base that was deleted, which is then zero
	silent         map[string]bool  // ids of the disks that have failed to answer
}

// compared is one of the two snapshots.
type compared struct {
	*metapb.Volume
	id block.VolumeID
}

// refresh reads both snapshots linearizably.
func (d *diff) refresh(ctx context.Context) (err error) {
	if d.view, err = d.store.cluster(ctx); err != nil {
		return err
	}
	if d.snapshot, err = findCompared(d.view, d.request.GetSnapshotId()); err != nil || d.request.GetBaseId() == "" {
		return err
	}
	d.base, err = findCompared(d.view, d.request.GetBaseId())
	if from := d.snapshot.GetSource(); isNotFound(err) && from.GetBaseline() != nil {
		if d.baseline = d.view.Volume(query.ID(from.GetVolumeId())).BaselineOf(d.request.GetBaseId()); d.baseline != nil {
			d.base, err = compared{}, nil
		}
	}
	return err
}

func findCompared(v *metadata.View, text string) (compared, error) {
	vol, id, err := query.VolumeByID(v, text)
	switch {
	case err != nil:
	case !vol.GetSnapshot():
		err = fmt.Errorf("%w: %q is a volume, and only snapshots can be compared: take one with `gabion snapshot create %s SNAPSHOT`",
			block.ErrInvalid, vol.GetName(), id)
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
	end = min((int64(g.ExtentGroup(off))+1)*g.GroupSize(), off+block.MaxDiff, d.snapshot.GetSize())
	if size := d.base.GetSize(); off < size {
		end = min(end, size)
	}
	return end, d.extentGroupOf(d.base, off) != nil || d.extentGroupOf(d.snapshot, off) != nil
}

// extentGroupOf returns a snapshot's extent group at an offset, or nil if it has only zeros there.
func (d *diff) extentGroupOf(c compared, off int64) *metapb.ExtentGroup {
	if off >= c.GetSize() {
		return nil
	}
	return d.view.ExtentGroup(c.id, d.view.Geometry().ExtentGroup(off))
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

// diffTimeout is how long a disk may take to compare one step.
const diffTimeout = 5 * time.Second

// step marks the changes in m's range. Whatever no disk can prove unchanged counts as changed.
func (d *diff) step(ctx context.Context, m *block.ChangeMap) {
	off, end := m.Bounds()
	old, now := d.inSync(d.base, off), d.inSync(d.snapshot, off)
	if d.baseline != nil {
		if d.stepByRecords(ctx, m, now) {
			return
		}
		m.Mark(off, end-off, block.ChangedToZero) // the rest of this function marks the data
	}
	if now == nil {
		d.markData(ctx, m, d.base, old, block.ChangedToZero, block.ChangedToZero)
		d.markUnequal(ctx, m, d.base, old, block.ChangedToZero)
		return
	}
	// The dirty bits come first: a reconciliation changes the data, and then clears them.
	d.markUnequal(ctx, m, d.base, old, block.AssumeChanged)
	d.markUnequal(ctx, m, d.snapshot, now, block.AssumeChanged)
	for _, replica := range now {
		i := slices.IndexFunc(old, func(o *metapb.Replica) bool { return o.GetDiskId() == replica.GetDiskId() })
		if i < 0 || old[i].GetChosen() {
			continue
		}
		if ranges, ok := d.diffImage(ctx, m, d.snapshot, replica, &metapb.DiffImagesRequest{Base: d.base.imageOn(old[i])}); ok {
			for _, r := range ranges {
				m.Mark(r.GetOffset(), r.GetLength(), r.Change())
			}
			return
		}
	}
	data := block.Changed
	if old != nil {
		data = block.AssumeChanged
		d.markData(ctx, m, d.base, old, block.ChangedToZero, block.ChangedToZero)
	}
	d.markData(ctx, m, d.snapshot, now, data, block.AssumeChanged)
}

// stepByRecords marks the changes since the baseline, and reports whether the replicas' records have
// sufficed. Unless the replicas are identical, the snapshot may get each block from any of them.
func (d *diff) stepByRecords(ctx context.Context, m *block.ChangeMap, replicas []*metapb.Replica) bool {
	records := d.markRecorded(ctx, m, replicas)
	if records > 0 && records < len(replicas) && !d.snapshot.GetSource().GetIdentical() {
		d.markUnequal(ctx, m, d.snapshot, replicas, block.AssumeChanged)
		records = d.markRecorded(ctx, m, replicas) // a reconciliation may have just cleared the dirty bits
	}
	return records > 0
}

// markRecorded marks what the replicas have recorded, and counts the records. Of identical replicas, it
// takes only one.
func (d *diff) markRecorded(ctx context.Context, m *block.ChangeMap, replicas []*metapb.Replica) (records int) {
	identical := d.snapshot.GetSource().GetIdentical()
	since := &metapb.ImageRef{VolumeId: d.baseline.GetSnapshotId(), AdmittedGeneration: d.baseline.GetGeneration()}
	for _, replica := range replicas {
		ranges, ok := d.diffImage(ctx, m, d.snapshot, replica, &metapb.DiffImagesRequest{Base: since, Recorded: true})
		for _, r := range ranges {
			r.Zero = r.Zero && identical
			m.Mark(r.GetOffset(), r.GetLength(), r.Change())
		}
		if ok {
			if records++; identical {
				break
			}
		}
	}
	return records
}

// inSync returns the in-sync replicas that hold a snapshot's extent group at off. An allocated group
// has at least one.
func (d *diff) inSync(c compared, off int64) (replicas []*metapb.Replica) {
	disks := d.extentGroupOf(c, off).GetDisks()
	for _, m := range d.view.ReplicaRecords(c.id) {
		if m.GetState() == metapb.Replica_IN && slices.Contains(disks, m.GetDiskId()) {
			replicas = append(replicas, m)
		}
	}
	return replicas
}

// markData marks the blocks in which a snapshot has data, and those of which that is unknown.
func (d *diff) markData(ctx context.Context, m *block.ChangeMap, c compared, replicas []*metapb.Replica, data, unknown block.Change) {
	for _, replica := range replicas {
		ranges, ok := d.diffImage(ctx, m, c, replica, &metapb.DiffImagesRequest{})
		for _, r := range ranges {
			if r.GetAssumed() {
				m.Mark(r.GetOffset(), r.GetLength(), unknown)
			} else {
				m.Mark(r.GetOffset(), r.GetLength(), data)
			}
		}
		if ok {
			return
		}
	}
	off, end := m.Bounds()
	m.Mark(off, end-off, unknown)
}

// markUnequal marks the regions in which a snapshot's in-sync replicas may differ from each other.
func (d *diff) markUnequal(ctx context.Context, m *block.ChangeMap, c compared, replicas []*metapb.Replica, as block.Change) {
	if c.GetSource().GetIdentical() || len(replicas) < 2 {
		return
	}
	for _, replica := range replicas {
		ranges, ok := d.diffImage(ctx, m, c, replica, &metapb.DiffImagesRequest{Dirty: true})
		if !ok {
			off, end := m.Bounds()
			m.Mark(off, end-off, as)
			return
		}
		for _, r := range ranges {
			m.Mark(r.GetOffset(), r.GetLength(), as)
		}
	}
}

func (c compared) imageOn(m *metapb.Replica) *metapb.ImageRef {
	return &metapb.ImageRef{VolumeId: c.GetId(), AdmittedGeneration: m.GetAdmittedGeneration(), Stamp: m.GetStamp()}
}

// diffImage completes a request for m's range of a snapshot's image, and sends it to the replica's
// server. A replica that an operator chose after a loss is not asked, because its image may be
// incomplete.
func (d *diff) diffImage(ctx context.Context, m *block.ChangeMap, c compared, replica *metapb.Replica, in *metapb.DiffImagesRequest) (_ []*metapb.ChangedRange, ok bool) {
	disk := query.Disk(d.view, replica.GetDiskId())
	if replica.GetChosen() || d.silent[disk.GetId()] || !d.nodes.Usable(d.view, disk) {
		return nil, false
	}
	off, end := m.Bounds()
	in.DiskId, in.Image, in.Offset, in.Length = disk.GetId(), c.imageOn(replica), off, end-off
	ctx, cancel := halfOf(ctx, diffTimeout) // leaves time to ask another disk
	defer cancel()
	r, err := d.peers.askToDiff(ctx, d.view.Node(disk.GetNode()), in)
	if err != nil {
		d.silent[disk.GetId()] = !errors.Is(err, block.ErrNotFound) && !errors.Is(err, block.ErrStale) // those concern one image
		d.log.Debug("a disk cannot compare snapshots", "volume_id", c.id, "disk_id", disk.GetId(), "offset", off, "err", err)
	}
	return r.GetRanges(), err == nil
}
