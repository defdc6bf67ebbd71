package adapt

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// Volumes is controller.VolumeService over the metadata API. It adds the header of an encrypted
// volume to the sizes in requests, and subtracts it from those in answers.
type Volumes struct{ API metapb.MetadataClient }

var (
	_ controller.ChangeLister  = Volumes{}
	_ controller.CloneMover    = Volumes{}
	_ controller.PolicyChanger = Volumes{}
	_ controller.Restorer      = Volumes{}
)

// MovesClones implements controller.CloneMover.
func (Volumes) MovesClones() {}

// RestoresBackups implements controller.Restorer.
func (Volumes) RestoresBackups() {}

// CreateVolume implements controller.VolumeService.
func (v Volumes) CreateVolume(ctx context.Context, w controller.Wish) (controller.Volume, error) {
	size, err := w.Policy.Proto().StoredSize(w.Size)
	if err != nil {
		return controller.Volume{}, err
	}
	in := &metapb.CreateVolumeRequest{Name: w.Name, Size: size, Racks: w.Racks}
	if c := w.Claim; c.Namespace != "" && c.Name != "" {
		in.Claim = &metapb.Claim{Namespace: c.Namespace, Name: c.Name}
	}
	if !w.Snapshot { // a snapshot inherits its policy
		in.Policy = w.Policy.Proto()
	}
	if b := w.Restore; b != (controller.Backup{}) {
		in.Load = &metapb.Load{Target: b.Target, Backup: b.ID}
	}
	var r *metapb.Volume
	if w.Source.IsZero() {
		r, err = v.API.CreateVolume(ctx, in)
	} else {
		r, err = v.API.CutVolume(ctx, &metapb.CutVolumeRequest{Source: byID(w.Source), Volume: in, Snapshot: w.Snapshot, AsNew: !w.Snapshot})
	}
	if err != nil {
		return controller.Volume{}, err
	}
	return volumeFrom(r)
}

// Rebind gives a claim the volume that waits for it, or returns ErrNotFound.
func (v Volumes) Rebind(ctx context.Context, w controller.Wish) (controller.Volume, error) {
	in := &metapb.RebindVolumeRequest{
		Claim: &metapb.Claim{Namespace: w.Claim.Namespace, Name: w.Claim.Name},
		Name:  w.Name, Encrypted: w.Policy.Encrypted, FsType: w.Policy.FSType, Racks: w.Racks,
	}
	if w.Restore.ID != "" {
		in.Source = &metapb.RebindVolumeRequest_Backup{Backup: w.Restore.ID}
	} else if !w.Source.IsZero() {
		in.Source = &metapb.RebindVolumeRequest_SourceId{SourceId: w.Source.String()}
	}
	r, err := v.API.RebindVolume(ctx, in)
	if errors.Is(err, block.ErrUnsupported) { // an older leader has no waiting volume, or cannot compare its source
		err = block.ErrNotFound
	}
	if err != nil {
		return controller.Volume{}, err
	}
	return volumeFrom(r)
}

// VolumeByName implements controller.VolumeService.
func (v Volumes) VolumeByName(ctx context.Context, name string) (controller.Volume, error) {
	return v.get(ctx, &metapb.VolumeRef{Name: name})
}

// VolumeByID implements controller.VolumeService.
func (v Volumes) VolumeByID(ctx context.Context, id block.VolumeID) (controller.Volume, error) {
	return v.get(ctx, byID(id))
}

func (v Volumes) get(ctx context.Context, ref *metapb.VolumeRef) (controller.Volume, error) {
	r, err := v.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: ref})
	if err != nil {
		return controller.Volume{}, err
	}
	out, err := volumeFrom(r.GetVolume())
	out.Nodes = nodesOf(r.GetAttachments(), r.GetVolume().GetId())
	for _, c := range r.GetConditions() {
		out.Trouble = append(out.Trouble, troubleFrom(c))
	}
	return out, err
}

// ListVolumes implements controller.VolumeService. One status call provides the conditions of all
// volumes in the page.
func (v Volumes) ListVolumes(ctx context.Context, q controller.Query) (controller.Page, error) {
	in := &metapb.ListVolumesRequest{MaxEntries: int32(min(q.Limit, math.MaxInt32)), StartingToken: q.Token, Snapshots: q.Snapshots}
	if !q.Source.IsZero() {
		in.SourceId = q.Source.String()
	}
	r, err := v.API.ListVolumes(ctx, in)
	if errors.Is(err, metapb.ErrPageToken) {
		return controller.Page{}, fmt.Errorf("%w: %w", block.ErrStale, err)
	}
	if err != nil {
		return controller.Page{}, err
	}
	status, err := v.API.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return controller.Page{}, err
	}
	trouble := troubleByVolume(status.GetConditions(), r.GetVolumes())
	page := controller.Page{Next: r.GetNextToken()}
	for _, vol := range r.GetVolumes() {
		out, err := volumeFrom(vol)
		if err != nil {
			return controller.Page{}, err
		}
		out.Nodes = nodesOf(r.GetAttachments(), vol.GetId())
		out.Trouble = trouble[vol.GetId()]
		if have, want := vol.GetPolicy().GetReplicas(), vol.Wanted().GetReplicas(); have < want && out.Trouble == nil { // the status names only some volumes
			out.Trouble = append(out.Trouble, troubleFrom(&metapb.Condition{
				Problem: fmt.Sprintf("It is degraded: it has %d of %d replicas.", have, want), Remedy: "`gabion rebalance` shows the progress of the others.",
			}))
		}
		page.Volumes = append(page.Volumes, out)
	}
	return page, nil
}

// troubleByVolume groups conditions by volume id. An older leader sends only the volume's name.
func troubleByVolume(conditions []*metapb.Condition, volumes []*metapb.Volume) map[string][]controller.Trouble {
	ids := map[view.Object]string{}
	for _, vol := range volumes {
		ids[view.VolumeObject(vol.GetName())] = vol.GetId()
	}
	trouble := map[string][]controller.Trouble{}
	for _, c := range conditions {
		if id := cmp.Or(c.GetVolumeId(), ids[view.Object(c.GetObject())]); id != "" {
			trouble[id] = append(trouble[id], troubleFrom(c))
		}
	}
	return trouble
}

// ResizeVolume implements controller.VolumeService.
func (v Volumes) ResizeVolume(ctx context.Context, id block.VolumeID, size int64) (controller.Volume, error) {
	old, err := v.VolumeByID(ctx, id)
	if err == nil {
		size, err = old.Policy.Proto().StoredSize(size)
	}
	if err != nil {
		return controller.Volume{}, err
	}
	r, err := v.API.ResizeVolume(ctx, &metapb.ResizeVolumeRequest{Volume: byID(id), Size: size})
	if err != nil {
		return controller.Volume{}, err
	}
	return volumeFrom(r)
}

// ChangePolicy implements controller.PolicyChanger.
func (v Volumes) ChangePolicy(ctx context.Context, id block.VolumeID, changes *metapb.Policy, anyDiskType bool) error {
	_, err := v.API.SetVolumePolicy(ctx, &metapb.SetVolumePolicyRequest{Volume: byID(id), Changes: changes, AnyDiskType: anyDiskType})
	return err
}

// DeleteVolume implements controller.VolumeService.
func (v Volumes) DeleteVolume(ctx context.Context, id block.VolumeID) error {
	_, err := v.API.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(id), DissolveGroup: true})
	return err
}

// Attach implements controller.VolumeService. It does not pass the token on to the controller.
func (v Volumes) Attach(ctx context.Context, id block.VolumeID, node string, t controller.Terms) (block.AttachmentID, error) {
	r, err := v.API.Attach(ctx, &metapb.AttachRequest{
		Volume: byID(id), Node: node, ReadOnly: t.ReadOnly, Alone: t.Alone, Shared: t.Shared, SoleWriter: t.SoleWriter,
		RecordsFormat: true, KnowsEncryption: true,
	})
	if err != nil {
		return block.AttachmentID{}, err
	}
	return attachmentID(r.GetAttachment())
}

// Share implements controller.Sharer.
func (v Volumes) Share(ctx context.Context, id block.VolumeID, node string, readOnly bool) (block.AttachmentID, error) {
	c, err := v.API.ShareVolume(ctx, &metapb.ShareVolumeRequest{VolumeId: id.String(), Node: node, ReadOnly: readOnly})
	if errors.Is(err, block.ErrUnsupported) {
		err = fmt.Errorf("%w: the leader's release has no shared file systems: upgrade all servers", block.ErrUnavailable)
	}
	if err != nil {
		return block.AttachmentID{}, err
	}
	return attachmentID(&metapb.Attachment{Id: c.GetId()})
}

// Detach implements controller.VolumeService.
func (v Volumes) Detach(ctx context.Context, id block.VolumeID, node string) error {
	_, err := v.API.Detach(ctx, &metapb.DetachRequest{Volume: byID(id), Node: node})
	return err
}

// Consumer implements controller.VolumeService.
func (v Volumes) Consumer(ctx context.Context, name string) error {
	_, err := v.API.GetConsumer(ctx, &metapb.GetConsumerRequest{Name: name})
	return err
}

// Capacity implements controller.VolumeService.
func (v Volumes) Capacity(ctx context.Context, p controller.Policy, rack string) (controller.Capacity, error) {
	policy := p.Proto()
	r, err := v.API.GetCapacity(ctx, &metapb.GetCapacityRequest{Rack: rack, Replicas: p.Replicas, Policy: policy})
	if err != nil {
		return controller.Capacity{}, err
	}
	return controller.Capacity{Available: policy.UsableSize(r.GetAvailable()), Largest: policy.UsableSize(r.GetMaximumVolumeSize())}, nil
}

func byID(id block.VolumeID) *metapb.VolumeRef { return &metapb.VolumeRef{Id: id.String()} }

func volumeFrom(v *metapb.Volume) (controller.Volume, error) {
	id, err := metapb.ParseVolumeID("volume id", v.GetId())
	if err != nil {
		return controller.Volume{}, fmt.Errorf("%w: invalid response from the metadata service: %w", block.ErrCorrupt, err)
	}
	out := controller.Volume{
		ID: id, Name: v.GetName(), Size: v.GetPolicy().UsableSize(v.GetWantedSize()),
		Policy: controller.PolicyFromProto(v.Wanted()), Rack: v.GetRack(), Snapshot: v.GetSnapshot(),
		Restore: restoreFrom(v),
	}
	if s := v.GetSource(); s != nil {
		out.Source = controller.Source{TakenAt: time.Unix(0, s.GetTakenAt()), Pending: s.GetPending(), Group: s.GetGroup().GetId()}
		if out.Source.Volume, err = metapb.ParseVolumeID("source", s.GetVolumeId()); err != nil {
			return controller.Volume{}, fmt.Errorf("%w: invalid response from the metadata service: %w", block.ErrCorrupt, err)
		}
	}
	return out, nil
}

// restoreFrom describes a volume's unfinished load.
func restoreFrom(v *metapb.Volume) controller.Restore {
	if !v.Loading() {
		return controller.Restore{}
	}
	l := v.GetLoad()
	r := controller.Restore{Running: true, Percent: int(100 * v.Loaded() / max(v.GetSize(), 1)), Problem: l.GetFailure(), Failed: l.GetPermanent()}
	if l.GetSuspended() { // the volume may hold newer data, so only an operator may delete it
		r.Problem, r.Failed = fmt.Sprintf("a quorum recovery suspended the restore: see `gabion volume show %s`", v.GetId()), false
	}
	return r
}

func attachmentID(a *metapb.Attachment) (block.AttachmentID, error) {
	id, err := block.ParseUUID(a.GetId())
	if err != nil {
		return block.AttachmentID{}, fmt.Errorf("%w: invalid response from the metadata service: attachment: %w", block.ErrCorrupt, err)
	}
	return block.AttachmentID{UUID: id}, nil
}

// nodesOf returns the nodes that the volume is attached to, including those still detaching.
func nodesOf(list []*metapb.Attachment, volume string) (nodes []string) {
	var own []*metapb.Attachment
	for _, a := range list {
		if a.GetVolumeId() == volume {
			own = append(own, a)
		}
	}
	for _, a := range metapb.OnePerNode(own) {
		nodes = append(nodes, a.GetNode())
	}
	return nodes
}

func troubleFrom(c *metapb.Condition) controller.Trouble {
	t := controller.Trouble{Reason: "Impaired", Message: c.GetProblem() + " " + c.GetRemedy()}
	switch {
	case c.GetDamage(): // the rest of the volume is served
		t.Reason = "DataDamaged"
	case c.GetSeverity() == metapb.Condition_ERROR:
		t.Severe, t.Reason = true, "NotServed"
	}
	return t
}

// Changes implements controller.ChangeLister. Its offsets are those of the unlocked device, so the
// header of an encrypted volume is left out.
func (v Volumes) Changes(ctx context.Context, base block.VolumeID, snapshot controller.Volume, offset int64) iter.Seq2[[]controller.Range, error] {
	var baseID string
	if !base.IsZero() {
		baseID = base.String()
	}
	var header int64
	if snapshot.Policy.Encrypted {
		header = metapb.EncryptionHeaderSize
	}
	return func(yield func([]controller.Range, error) bool) {
		for page, err := range client.ChangePages(ctx, v.API, baseID, snapshot.ID.String(), header+offset) {
			var ranges []controller.Range
			for _, r := range page.GetRanges() {
				ranges = append(ranges, controller.Range{Offset: r.GetOffset() - header, Length: r.GetLength()})
			}
			if !yield(ranges, err) {
				return
			}
		}
	}
}
