package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// claimChanged is the type of the events about a volume's claim; see CLAIMS.md.
const claimChanged = "ClaimChanged"

// maxUID is the limit for the uid of a claim, which is a UUID in Kubernetes.
const maxUID = 128

// claimant is a key in the index of claims.
type claimant struct {
	claim  string
	volume block.VolumeID
}

// Claimants returns the volumes that record the claim NAMESPACE/NAME, deleted ones included.
func (v *View) Claimants(claim string) (list []*metapb.Volume) {
	it := v.claimants.Iterator()
	for it.Seek(claimant{claim: claim}); !it.Done(); {
		entry, _, _ := it.Next()
		if entry.claim != claim {
			break
		}
		list = append(list, v.Volume(entry.volume))
	}
	return list
}

func (v *volume) awaitsClaim() bool { return v.GetBinding() == metapb.Volume_AWAITS_CLAIM }

// belongsToClaim reports whether a PersistentVolume may bind the volume to the claim that it records.
// A standby only copies the claim of its source.
func (v *volume) belongsToClaim() bool {
	copied := v.Load.GetStandby() != nil && v.ClaimState.GetUid() == "" && v.ClaimState.GetGiven() == nil
	return v.Claim != nil && !v.awaitsClaim() && !v.Snapshot && !copied
}

// Unclaimed yields the volumes that wait for their claims, in id order.
func (v *View) Unclaimed() iter.Seq[*metapb.Volume] { return matching(v.busy, (*volume).awaitsClaim) }

// awaiting returns the volume that waits for a claim, or nil.
func (v *View) awaiting(claim *metapb.Claim) *volume {
	for _, vol := range v.Claimants(claim.Text()) {
		if vol.Binding == metapb.Volume_AWAITS_CLAIM {
			return v.lookupText(vol.Id)
		}
	}
	return nil
}

// claimState returns the record of a changed volume for modification.
func (v *volume) claimState() *metapb.ClaimState {
	if v.ClaimState == nil {
		v.ClaimState = &metapb.ClaimState{}
	}
	return v.ClaimState
}

// await makes a changed volume wait for a claim.
func (d *draft) await(v *volume, claim *metapb.Claim) error {
	if other := d.awaiting(claim); other != nil {
		return fmt.Errorf("%w: volume %q already waits for the claim %s: %s", block.ErrInUse, other.Name, claim.Text(), remedy.EndWait(other.Id))
	}
	v.Claim, v.Binding = proto.CloneOf(claim), metapb.Volume_AWAITS_CLAIM
	if s := v.ClaimState; s != nil {
		s.Uid, s.Temporary, s.Former, s.Displaced = "", false, nil, false
	}
	return nil
}

// loseClaim takes the claim from a changed volume.
func (v *volume) loseClaim() {
	v.claimState().Former, v.Claim, v.Binding = v.Claim, nil, metapb.Volume_BINDING_UNSPECIFIED
}

// takeOver notes that a changed volume has got its claim with the data that it had.
func (d *draft) takeOver(v *volume) {
	v.claimState().Given = d.logPosition()
	d.displace(v)
}

// displace takes the claim of a volume from the others that belonged to it.
func (d *draft) displace(v *volume) {
	for _, vol := range d.Claimants(v.Claim.Text()) {
		other := d.lookupText(vol.Id)
		if v.deleted() || other.id == v.id || other.deleted() || !other.belongsToClaim() {
			continue
		}
		other = other.changed()
		other.loseClaim()
		other.ClaimState.Displaced = true
		d.store(other)
		d.emitVolume(claimChanged, other, other.grant.GetNode(), "volume %q has lost the claim %s to volume %q", other.Name, v.Claim.Text(), v.Name)
	}
}

func (d *draft) assign(c *metapb.AssignVolumeRequest) (*metapb.Volume, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(checkClaim(c.Claim), v.usable()); err != nil {
		return nil, err
	}
	switch same := v.Claim.Text() == c.Claim.Text(); {
	case v.Snapshot:
		return nil, fmt.Errorf("%w: %q is a snapshot, and no claim can have it: create a volume from it", block.ErrReadOnly, v.Name)
	case same && (v.Claim == nil || v.awaitsClaim()):
		return v.Volume, nil
	case c.Claim != nil && slices.ContainsFunc(v.attachments, d.byCSINode):
		return nil, fmt.Errorf("%w: volume %q is attached to %s for a PersistentVolume: stop its pods, and delete that first", block.ErrInUse, v.Name, nodesOf(v.users()))
	case (v.belongsToClaim() || v.ClaimState.GetUid() != "") && !c.Force:
		return nil, fmt.Errorf("%w: volume %q may still have the PersistentVolume of the claim %s: if that is deleted, add --force",
			block.ErrInUse, v.Name, cmp.Or(v.Claim, v.ClaimState.GetFormer()).Text())
	}
	next := v.changed()
	if c.Claim == nil {
		next.loseClaim()
		d.emitVolume(claimChanged, next, v.grant.GetNode(), "volume %q is no longer meant for the claim %s", v.Name, v.Claim.Text())
		return d.store(next), nil
	}
	if err := d.await(next, c.Claim); err != nil {
		return nil, err
	}
	d.emitVolume(claimChanged, next, v.grant.GetNode(), "volume %q waits for the claim %s", v.Name, c.Claim.Text())
	return d.store(next), nil
}

func (d *draft) rebind(c *metapb.RebindVolumeRequest) (*metapb.Volume, error) {
	named, v := d.VolumeByName(c.Name), d.awaiting(c.Claim)
	if named.GetBinding() == metapb.Volume_REBOUND && named.Claim.Text() == c.Claim.Text() {
		return named, nil
	}
	if v == nil || named != nil && named.Id != v.Id { // the claim has a volume already
		return nil, fmt.Errorf("%w: no volume waits for the claim", block.ErrNotFound)
	}
	if err := d.suits(v, c); err != nil {
		return nil, err
	}
	next := v.changed()
	next.Binding = metapb.Volume_REBOUND
	if err := d.rename(next, c.Name); err != nil {
		return nil, err
	}
	d.emitVolume(VolumeRenamed, next, v.grant.GetNode(), "volume %q is given to the claim %s, as %q", v.Name, c.Claim.Text(), next.Name)
	if d.rules.recordsClaims() {
		d.takeOver(next)
	}
	return d.store(next), nil
}

// suits returns an error unless a waiting volume is what its new claim asks for.
func (d *draft) suits(v *volume, c *metapb.RebindVolumeRequest) error {
	var differs differences
	differs.add("encrypted", fmt.Sprint(v.Policy.Encrypted), fmt.Sprint(c.Encrypted))
	if v.Policy.FsType != "" && c.FsType != "" {
		differs.add("file system", v.Policy.FsType, c.FsType)
	}
	switch rack := pinnedTo(v.Policy, v.Rack); {
	case !v.cameFrom(c):
		return fmt.Errorf("%w: volume %q waits for the claim %s, and did not come from the claim's data source: "+
			"create the claim without a source to get that volume, or %s",
			block.ErrPrecondition, v.Name, c.Claim.Text(), remedy.EndWait(v.Id))
	case differs != nil:
		return fmt.Errorf("%w: volume %q waits for the claim %s, and has %s: use a StorageClass that matches it, or %s",
			block.ErrPrecondition, v.Name, c.Claim.Text(), differs, remedy.EndWait(v.Id))
	case rack != "" && len(c.Racks) > 0 && !slices.Contains(c.Racks, rack):
		return fmt.Errorf("%w: volume %q waits for the claim, and is confined to rack %q: schedule the pod there", block.ErrNoSpace, v.Name, rack)
	}
	return nil
}

// cameFrom reports whether the volume began with the source that a claim names, if it names one.
func (v *volume) cameFrom(c *metapb.RebindVolumeRequest) bool {
	switch source := c.Source.(type) {
	case *metapb.RebindVolumeRequest_SourceId:
		return source.SourceId == v.Source.GetVolumeId()
	case *metapb.RebindVolumeRequest_Backup:
		return source.Backup == v.Load.GetBackup()
	case *metapb.RebindVolumeRequest_Populator:
		return source.Populator == v.ClaimState.GetPopulator()
	}
	return true
}

// endAwaiting notes in a changed volume that a CSI node uses it, and so it has a PersistentVolume.
func (d *draft) endAwaiting(v *volume, a *metapb.Attachment) {
	if v.awaitsClaim() && !a.ReadOnly && d.byCSINode(a) {
		v.Binding = metapb.Volume_BINDING_UNSPECIFIED
	}
}

func (v *View) byCSINode(a *metapb.Attachment) bool { return !a.Foreign && v.Consumer(a.Node) != nil }

func (d *draft) recordClaim(c *metapb.RecordClaimRequest) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if c.Claim == nil || v.Snapshot {
		return nil, fmt.Errorf("%w: the request needs a claim, and a volume that is no snapshot", block.ErrInvalid)
	}
	if err := cmp.Or(checkClaim(c.Claim), checkName("claim's uid", c.Uid, maxUID, control), checkText("a claim's source", c.Populator)); err != nil {
		return nil, err
	}
	state := v.ClaimState
	moved, known := v.Claim.Text() != c.Claim.Text(), state.GetUid() == c.Uid
	if known && !moved && state.Temporary == c.Temporary && state.Populator == c.Populator {
		return v.Volume, nil
	}
	if v.Version != c.Version {
		return nil, fmt.Errorf("%w: volume %q is at version %d, not %d", block.ErrStale, v.Name, v.Version, c.Version)
	}
	// The first uid of the claim that the volume was created for only confirms the record, even if
	// the same claim of another Kubernetes cluster has displaced the volume meanwhile.
	createdFor := state.GetUid() == "" && (v.belongsToClaim() && !moved || state.GetFormer().Text() == c.Claim.Text())
	given := !known && !createdFor
	next := v.annotated()
	if moved || given {
		next = v.changed()
		next.Claim, next.Binding = proto.CloneOf(c.Claim), metapb.Volume_BINDING_UNSPECIFIED
		d.emitVolume(claimChanged, next, v.grant.GetNode(), "Kubernetes has bound volume %q to the claim %s", v.Name, c.Claim.Text())
	}
	next.ClaimState = &metapb.ClaimState{Uid: c.Uid, Given: state.GetGiven(), Temporary: c.Temporary, Populator: c.Populator}
	if given {
		d.takeOver(next)
	} else if !known {
		d.displace(next)
	}
	return d.store(next), nil
}

// redescribeClaim applies to a changed volume what a newer description shows: a later takeover, the
// loss of its claim, or an undelete.
func (d *draft) redescribeClaim(v *volume, description []byte) error {
	if len(description) == 0 || !d.level.recordsClaims() {
		return nil
	}
	newer, err := parseDescription(v.id, description)
	if err != nil {
		return err
	}
	order := newer.ClaimState.GetGiven().Compare(v.ClaimState.GetGiven())
	if order > 0 || order == 0 && newer.Claim == nil && newer.ClaimState.GetFormer() != nil {
		v.Claim, v.ClaimState = newer.Claim, newer.ClaimState
	}
	return d.endStaleDeletion(v, newer.Name)
}

func checkClaimState(v *View, vol *volume) error {
	switch s := vol.ClaimState; {
	case vol.awaitsClaim() && (vol.Claim == nil || s.GetUid() != ""):
		return broken("volume %q waits for the claim %q with the uid %q", vol.Name, vol.Claim.Text(), s.GetUid())
	case s.GetFormer() != nil && vol.Claim != nil:
		return broken("volume %q has the claim %q and the record %v", vol.Name, vol.Claim.Text(), s)
	}
	return nil
}
