package service

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// diffTimeout is how long a disk may take to compare one step.
const diffTimeout = 5 * time.Second

// step marks the changes in m's range. Whatever no disk can prove unchanged counts as changed.
func (d *diff) step(ctx context.Context, m *block.ChangeMap) {
	off, _ := m.Bounds()
	old, now := d.inSync(d.base, off), d.inSync(d.snapshot, off)
	if now == nil {
		d.markData(ctx, m, d.base, old, block.ChangedToZero, block.ChangedToZero)
		d.markUnequal(ctx, m, d.base, old, block.ChangedToZero)
		return
	}
	// The dirty bits come first: a reconciliation changes the data, and then clears them.
	d.markUnequal(ctx, m, d.base, old, block.AssumeChanged)
	d.markUnequal(ctx, m, d.snapshot, now, block.AssumeChanged)
	for _, member := range now {
		i := slices.IndexFunc(old, func(o *metapb.Member) bool { return o.GetDiskId() == member.GetDiskId() })
		if i < 0 || old[i].GetChosen() {
			continue
		}
		if ranges, ok := d.ask(ctx, m, d.snapshot, member, &metapb.DiffImagesRequest{Base: d.base.imageOn(old[i])}); ok {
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

// inSync returns the in-sync members that hold a snapshot's extent group at off. An allocated group
// has at least one.
func (d *diff) inSync(c compared, off int64) (members []*metapb.Member) {
	disks := d.runOf(c, off).GetDisks()
	for _, m := range d.view.Members(c.id) {
		if m.GetState() == metapb.Member_IN && slices.Contains(disks, m.GetDiskId()) {
			members = append(members, m)
		}
	}
	return members
}

// markData marks the blocks in which a snapshot has data, and those of which that is unknown.
func (d *diff) markData(ctx context.Context, m *block.ChangeMap, c compared, members []*metapb.Member, data, unknown block.Change) {
	for _, member := range members {
		ranges, ok := d.ask(ctx, m, c, member, &metapb.DiffImagesRequest{})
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
func (d *diff) markUnequal(ctx context.Context, m *block.ChangeMap, c compared, members []*metapb.Member, as block.Change) {
	if c.GetSource().GetIdentical() || len(members) < 2 {
		return
	}
	for _, member := range members {
		ranges, ok := d.ask(ctx, m, c, member, &metapb.DiffImagesRequest{Dirty: true})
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

func (c compared) imageOn(m *metapb.Member) *metapb.ImageRef {
	return &metapb.ImageRef{VolumeId: c.GetId(), AdmittedGeneration: m.GetAdmittedGeneration(), Stamp: m.GetStamp()}
}

// ask completes a request for m's range of a snapshot's image, and sends it to the member's server.
// A member that an operator chose after a loss is not asked, because its image may be incomplete.
func (d *diff) ask(ctx context.Context, m *block.ChangeMap, c compared, member *metapb.Member, in *metapb.DiffImagesRequest) (_ []*metapb.ChangedRange, ok bool) {
	disk := diskOf(d.view, member.GetDiskId())
	if member.GetChosen() || d.silent[disk.GetId()] || d.outage(d.view, disk) != "" {
		return nil, false
	}
	off, end := m.Bounds()
	in.DiskId, in.Image, in.Offset, in.Length = disk.GetId(), c.imageOn(member), off, end-off
	r, err := d.askToDiff(ctx, d.view.Node(disk.GetNode()), in)
	if err != nil {
		d.silent[disk.GetId()] = !errors.Is(err, block.ErrNotFound) && !errors.Is(err, block.ErrStale) // those concern one image
		d.log.Debug("a disk cannot compare snapshots", "volume_id", c.id, "disk_id", disk.GetId(), "offset", off, "err", err)
	}
	return r.GetRanges(), err == nil
}

// askToDiff calls DiffImages on a node. It leaves time to ask another one.
func (s *Service) askToDiff(ctx context.Context, n *metapb.Node, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	conn, err := s.forward.conn(n.GetMetadataAddress())
	if err != nil {
		return nil, err
	}
	timeout := diffTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	r, err := metapb.NewMetadataClient(conn).DiffImages(ctx, in)
	return r, metapb.FromStatus(err)
}
