package adapt

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Map converts a volume map to the primary's type.
func Map(m *metapb.VolumeMap) (core.Map, error) {
	v, p := m.GetVolume(), m.GetVolume().GetPolicy()
	id, err := metapb.ParseVolumeID("volume.id", v.GetId())
	if err != nil {
		return core.Map{}, err
	}
	out := core.Map{
		Volume: core.VolumeInfo{
			ID: id, Name: v.Name, Size: v.Size, WantedSize: v.WantedSize,
			WriteThrough: p.GetDurability() == metapb.Policy_WRITE_THROUGH,
			WaitWhenFull: p.GetOnFull() != metapb.Policy_ERROR,
			BlockSize:    int64(p.GetBlockSize()), Replicas: int(p.GetReplicas()),
			Version: block.Version(v.Version), CacheEpoch: block.CacheEpoch(v.CacheEpoch),
			Limits:    limitsFrom(p),
			Checksums: m.Checksums, Unchecked: m.Checksums && !v.GetIntegrity().GetComplete(),
			Snapshot: v.Snapshot, Description: v.Description(), Encrypted: p.GetEncrypted(),
			Preallocate: v.Preallocated(),
		},
		Generation:        block.Generation(m.Grant.GetGeneration()),
		Node:              m.Grant.GetNode(),
		Opened:            m.Grant.GetOpened(),
		Orderly:           m.Grant.GetOrderly(),
		LacksExtentGroups: m.LacksExtentGroups,
		Missing:           v.Missing(),
		Scrub:             scrubFrom(v.GetIntegrity().GetRunning()),
	}
	out.Volume.WantsWriteThrough = !out.Volume.WriteThrough && v.Wanted().GetDurability() == metapb.Policy_WRITE_THROUGH
	if out.Move, err = moveFrom(m.Move); err != nil {
		return core.Map{}, err
	}
	out.Move.Batches = m.MovesBatches
	if out.ExtentGroups, err = ExtentGroups(m.ExtentGroups); err != nil {
		return core.Map{}, err
	}
	for _, rec := range m.Replicas {
		x, err := replicaFrom(rec)
		if err != nil {
			return core.Map{}, err
		}
		out.Replicas = append(out.Replicas, x)
	}
	for _, a := range m.Attachments {
		id, err := block.ParseUUID(a.Id)
		if err != nil {
			return core.Map{}, err
		}
		x := core.Attachment{ID: block.AttachmentID{UUID: id}, Node: a.Node, ReadOnly: a.ReadOnly, Revoking: a.Revoking}
		if copy(x.TokenDigest[:], a.TokenDigest) != len(x.TokenDigest) {
			return core.Map{}, fmt.Errorf("%w: attachment %s has a token digest of %d bytes", block.ErrCorrupt, a.Id, len(a.TokenDigest))
		}
		out.Attachments = append(out.Attachments, x)
	}
	for _, c := range m.PendingClones {
		id, err := metapb.ParseVolumeID("pending_clone.volume.id", c.GetVolume().GetId())
		if err != nil {
			return core.Map{}, err
		}
		x := core.PendingClone{
			Volume: id, Name: c.Volume.Name, Size: c.Volume.Size, Generation: block.Generation(c.Generation), Snapshot: c.Volume.Snapshot, Description: c.Volume.Description(),
			Grouped: c.Volume.GetSource().GetGroup() != nil, Revert: c.Volume.GetRevert().GetPending(), MayOmitFailed: c.MayOmitFailed,
		}
		for _, text := range c.Baselines {
			if id, err = metapb.ParseVolumeID("pending_clone.baselines", text); err != nil {
				return core.Map{}, err
			}
			x.Baselines = append(x.Baselines, id)
		}
		out.Clones = append(out.Clones, x)
	}
	return out, nil
}

func limitsFrom(p *metapb.Policy) block.Limits {
	return block.Limits{IOPS: int64(p.GetIops()), Throughput: int64(p.GetThroughput())}
}

// moveFrom converts a planned move, which may be nil.
func moveFrom(m *metapb.Move) (out core.Move, err error) {
	out.Urgent = m.GetUrgent()
	out.Balances = m.GetReason() == metapb.Move_BALANCE || m.GetReason() == metapb.Move_LOCALITY || m.GetReason() == metapb.Move_RELIEF
	for _, r := range m.GetExtentGroups() {
		out.ExtentGroups = append(out.ExtentGroups, block.GroupIndex(r))
	}
	if out.From, err = optionalDisk(m.GetFromDisk()); err != nil {
		return out, err
	}
	out.To, err = optionalDisk(m.GetToDisk())
	return out, err
}

// optionalDisk parses a disk id. An empty one is zero.
func optionalDisk(s string) (d block.DiskID, err error) {
	if s != "" {
		d.UUID, err = block.ParseUUID(s)
	}
	return d, err
}

// diskText is the inverse of optionalDisk.
func diskText(d block.DiskID) string {
	if d.IsZero() {
		return ""
	}
	return d.String()
}

func groupIndexesTo(groups []block.GroupIndex) (out []uint32) {
	for _, r := range groups {
		out = append(out, uint32(r))
	}
	return out
}

// Remedy converts the answer to ReportFull. An unknown one leaves the decision to the on-full
// policy.
func Remedy(r metapb.ReportFullResponse_Remedy) core.Remedy {
	switch r {
	case metapb.ReportFullResponse_MOVE:
		return core.RemedyMove
	case metapb.ReportFullResponse_MARK_OUT:
		return core.RemedyMarkOut
	}
	return core.RemedyNone
}

// ProposeRequest converts a primary's fenced command to its API request.
func ProposeRequest(f core.Fence, c core.Command) *metapb.ProposeRequest {
	req := &metapb.ProposeRequest{Fence: &metapb.Fence{
		VolumeId: f.Volume.String(), Generation: uint64(f.Generation), Version: uint64(f.Version),
	}}
	switch c := c.(type) {
	case core.Takeover:
		takeover := &metapb.Takeover{Replicas: view.All(replicaTo, c.Replicas), RaiseCacheEpoch: c.RaiseCacheEpoch}
		req.Command = &metapb.ProposeRequest_Takeover{Takeover: takeover}
	case core.CommitExtentGroups:
		commit := &metapb.CommitExtentGroups{ExtentGroups: view.All(groupTo, c.ExtentGroups), Replicas: view.All(replicaTo, c.Replicas)}
		req.Command = &metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: commit}
	case core.ConfirmSize:
		req.Command = &metapb.ProposeRequest_ConfirmSize{ConfirmSize: &metapb.ConfirmSize{Size: c.Size}}
	case core.ConfirmDetach:
		req.Command = &metapb.ProposeRequest_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: c.Attachment.String()}}
	case core.MarkOut:
		req.Command = &metapb.ProposeRequest_MarkOut{MarkOut: &metapb.MarkOut{DiskId: c.Disk.String(), Restarted: c.Restarted, Full: c.Full}}
	case core.MarkIn:
		req.Command = &metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: replicaTo(c.Replica)}}
	case core.MoveExtentGroup:
		move := &metapb.MoveExtentGroup{
			ExtentGroup: groupTo(core.ExtentGroup{Index: c.ExtentGroups[0], Disks: c.Disks}), FurtherGroups: groupIndexesTo(c.ExtentGroups[1:]),
			Replicas: view.All(replicaTo, c.Replicas), Stamp: uint64(c.Stamp),
		}
		req.Command = &metapb.ProposeRequest_MoveExtentGroup{MoveExtentGroup: move}
	case core.DropReplica:
		req.Command = &metapb.ProposeRequest_DropReplica{DropReplica: &metapb.DropReplica{DiskId: c.Disk.String(), ExtentGroups: groupIndexesTo(c.ExtentGroups)}}
	case core.ConfirmWriteThrough:
		req.Command = &metapb.ProposeRequest_ConfirmWriteThrough{ConfirmWriteThrough: &metapb.ConfirmWriteThrough{}}
	case core.TakeClone:
		req.Command = &metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: c.Volume.String(), Generation: uint64(c.Generation), Age: int64(c.Age), Identical: c.Identical, Attempt: c.Attempt}}
	case core.FinishClone:
		finish := &metapb.FinishClone{VolumeId: c.Volume.String(), FullDiskId: diskText(c.Full), FailedDiskId: diskText(c.Failed)}
		req.Command = &metapb.ProposeRequest_FinishClone{FinishClone: finish}
	default:
		panic(fmt.Sprintf("a primary's command of type %T has no form in the metadata API", c))
	}
	return req
}

// ExtentGroups converts extent group placements to the primary's type.
func ExtentGroups(groups []*metapb.ExtentGroup) ([]core.ExtentGroup, error) {
	out := make([]core.ExtentGroup, 0, len(groups))
	for _, r := range groups {
		x := core.ExtentGroup{Index: block.GroupIndex(r.Index)}
		for _, d := range r.Disks {
			id, err := block.ParseUUID(d)
			if err != nil {
				return nil, err
			}
			x.Disks = append(x.Disks, block.DiskID{UUID: id})
		}
		out = append(out, x)
	}
	return out, nil
}

func groupTo(r core.ExtentGroup) *metapb.ExtentGroup {
	return &metapb.ExtentGroup{Index: uint32(r.Index), Disks: view.All(block.DiskID.String, r.Disks)}
}

func replicaFrom(m *metapb.Replica) (core.ReplicaRecord, error) {
	id, err := block.ParseUUID(m.DiskId)
	if err != nil {
		return core.ReplicaRecord{}, err
	}
	inc, err := Incarnation(m.Incarnation)
	return core.ReplicaRecord{
		Disk: block.DiskID{UUID: id}, In: m.State == metapb.Replica_IN,
		Incarnation: inc, Admitted: block.Generation(m.AdmittedGeneration), Chosen: m.Chosen,
		Moved: block.Generation(m.MovedGeneration), Leftover: m.Leftover, Full: m.Full,
		Stamp: block.Stamp(m.Stamp),
	}, err
}

// replicaTo converts a replica record, omitting the fields that only the metadata service sets.
func replicaTo(m core.ReplicaRecord) *metapb.Replica {
	state := metapb.Replica_OUT
	if m.In {
		state = metapb.Replica_IN
	}
	return &metapb.Replica{
		DiskId: m.Disk.String(), State: state,
		Incarnation: IncarnationTo(m.Incarnation), AdmittedGeneration: uint64(m.Admitted), Stamp: uint64(m.Stamp),
	}
}

// IncarnationTo converts an incarnation. It returns nil for a disk that was never sealed.
func IncarnationTo(i block.Incarnation) *metapb.Incarnation {
	if i == (block.Incarnation{}) {
		return nil
	}
	return &metapb.Incarnation{Boot: i.Boot.String(), Process: i.Process.String(), Instance: i.Instance.String()}
}

// Incarnation is the inverse of IncarnationTo.
func Incarnation(i *metapb.Incarnation) (out block.Incarnation, err error) {
	if i == nil {
		return out, nil
	}
	for _, f := range []struct {
		to   *block.UUID
		from string
	}{{&out.Boot, i.Boot}, {&out.Process, i.Process}, {&out.Instance, i.Instance}} {
		if *f.to, err = block.ParseUUID(f.from); err != nil {
			return out, err
		}
	}
	return out, nil
}

// ReserveCopy implements primary.Metadata.
func (m Metadata) ReserveCopy(ctx context.Context, work core.Work, from, to block.DiskID, reserve bool) (primary.CopyAdvice, error) {
	r, err := m.API.ReserveCopy(ctx, &metapb.ReserveCopyRequest{
		Node: m.Node, FromDisk: from.String(), ToDisk: to.String(), Reserve: reserve, Rebuild: work == core.WorkRebuild,
	})
	return primary.CopyAdvice{
		Contenders: int(r.GetContenders()), Limited: r.GetLimited(), Bytes: r.GetBytes(), Delay: time.Duration(r.GetDelay()),
		ScrubRate: r.GetScrubRate(), Rebuilding: r.GetRebuilding(),
	}, err
}

// ReportScrub implements primary.Metadata.
func (m Metadata) ReportScrub(ctx context.Context, id block.VolumeID, g block.Generation, s core.Scrub) error {
	_, err := m.API.ReportScrub(ctx, ScrubRequest(id, g, s))
	return err
}

// ScrubRequest converts a scrub's progress to its API request, which is also the command that the
// Raft log stores.
func ScrubRequest(id block.VolumeID, g block.Generation, s core.Scrub) *metapb.ReportScrubRequest {
	out := &metapb.Scrub{
		Id: s.ID, Offset: s.Offset, Checked: s.Checked, Repaired: s.Repaired, Proven: s.Proven,
		Lost: s.Lost, Conflicts: s.Conflicts, Partial: s.Partial,
	}
	for _, r := range s.Damaged[:min(len(s.Damaged), metapb.MaxDamagedRanges)] {
		out.Damaged = append(out.Damaged, &metapb.ByteRange{Offset: r.Offset, Length: r.Length})
	}
	return &metapb.ReportScrubRequest{VolumeId: id.String(), Generation: uint64(g), Scrub: out, Done: s.Done}
}

// scrubFrom converts a running scrub, which may be nil.
func scrubFrom(s *metapb.Scrub) core.Scrub {
	out := core.Scrub{
		ID: s.GetId(), Offset: s.GetOffset(), Checked: s.GetChecked(), Repaired: s.GetRepaired(), Proven: s.GetProven(),
		Lost: s.GetLost(), Conflicts: s.GetConflicts(), Partial: s.GetPartial(),
	}
	for _, r := range s.GetDamaged() {
		out.Damaged = append(out.Damaged, block.Range{Offset: r.GetOffset(), Length: r.GetLength()})
	}
	return out
}

// ReportRestore implements primary.Metadata.
func (m Metadata) ReportRestore(ctx context.Context, id block.VolumeID, g block.Generation, r core.ReportRestore) error {
	_, err := m.API.ReportRestore(ctx, RestoreRequest(id, g, r))
	return err
}

// RestoreRequest converts the progress of a live restore to its API request, which is also the command
// that the Raft log stores.
func RestoreRequest(id block.VolumeID, g block.Generation, r core.ReportRestore) *metapb.ReportRestoreRequest {
	return &metapb.ReportRestoreRequest{VolumeId: id.String(), Generation: uint64(g), Filled: r.Filled, Failure: metadata.FailureText(r.Failure), Damaged: r.Damaged}
}

// ReportStamps implements primary.Metadata.
func (m Metadata) ReportStamps(ctx context.Context, reports []core.ReportStamps) error {
	_, err := m.API.ReportStamps(ctx, StampsRequest(reports...))
	return err
}

// StampsRequest converts reports to their API request, which is also the command that the Raft log
// stores.
func StampsRequest(reports ...core.ReportStamps) *metapb.ReportStampsRequest {
	req := new(metapb.ReportStampsRequest)
	for _, report := range reports {
		v := &metapb.VolumeStamps{VolumeId: report.Fence.Volume.String(), Generation: uint64(report.Fence.Generation)}
		for _, r := range report.Replicas {
			replica := &metapb.ReplicaStamp{DiskId: r.Disk.String(), Stamp: uint64(r.Stamp)}
			if r.RolledBack {
				replica.RolledBackVersion = uint64(report.Fence.Version)
			}
			v.Replicas = append(v.Replicas, replica)
		}
		req.Volumes = append(req.Volumes, v)
	}
	return req
}
