package metapb

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
)

// IncompleteLoader begins the name of the last loader of a load that lacks data. A load has no other field
// that could record this.
const IncompleteLoader = "gabion-incomplete-load-"

// ReleasedLoader marks a live restore that has ended without all its data.
const ReleasedLoader = IncompleteLoader + "released"

// Loading reports whether a restore or an import has yet to fill the volume.
func (v *Volume) Loading() bool { return v.GetLoad() != nil && !v.GetLoad().GetFinished() }

// Filling reports whether the volume can be used, but its live restore still has data to fetch.
func (v *Volume) Filling() bool { return len(v.Missing()) > 0 }

// Missing returns the ranges that a live restore has yet to fill.
func (v *Volume) Missing() block.RangeSet { return v.GetLoad().GetMissing() }

// Loaded returns how many bytes of an unfinished load need not be written again.
func (v *Volume) Loaded() int64 {
	if v.GetLoad().GetCacheEpoch() != v.GetCacheEpoch() {
		return 0
	}
	return v.GetLoad().GetOffset()
}

// Standby returns nil unless the volume is a standby that has not been promoted.
func (v *Volume) Standby() *Standby {
	if !v.Loading() {
		return nil
	}
	return v.GetLoad().GetStandby()
}

// RevertsTo returns the id of the snapshot to which promoting a standby must return. It is empty if
// the volume equals its applied backup, or has none.
func (v *Volume) RevertsTo() string {
	s := v.Standby()
	if s.GetApplying() == nil && s.GetApplied().GetCacheEpoch() == v.GetCacheEpoch() {
		return ""
	}
	return s.GetApplied().GetSnapshotId()
}

// Content names what is loaded, for messages and comparisons. It is empty for a nil Load.
func (l *Load) Content() string {
	if s := l.GetStandby(); s != nil {
		return fmt.Sprintf("the backups of volume %s in target %q", s.GetSourceId(), l.GetTarget())
	}
	if l.GetTarget() != "" {
		return fmt.Sprintf("backup %q of target %q", l.GetBackup(), l.GetTarget())
	}
	return l.GetOrigin()
}

// BackupID returns the backup that a load restores, whether the cluster or a client runs it. It is
// empty for an import and for a standby.
func (l *Load) BackupID() string {
	if id, ok := strings.CutPrefix(strings.TrimSuffix(l.GetOrigin(), " in place"), "backup "); ok && !strings.Contains(id, " ") {
		return id
	}
	return l.GetBackup()
}

// SharesVolumeWith reports whether the restored backup and another are of one volume. Their ids
// then begin alike.
func (r *Restoration) SharesVolumeWith(backupID string) bool {
	ours, _, _ := strings.Cut(r.GetBackup(), "-")
	return strings.HasPrefix(backupID, ours+"-")
}

// PredatesRevertOf reports whether the volume is a snapshot of a source from before the source's
// last revert, which may have reflinked its blocks.
func (v *Volume) PredatesRevertOf(source *Volume) bool {
	return v.GetSnapshot() && v.GetSource().GetVolumeId() == source.GetId() && v.GetCreatedAt() < source.GetRevert().GetRequestedAt()
}

// Description returns what the volume's replicas store about it, so that a quorum recovery can
// create it again. It is an encoded Volume with only the fields that rarely change, because every
// change costs each replica a sync. It is empty if the volume cannot be encoded.
func (v *Volume) Description() string {
	d := &Volume{
		Id: v.GetId(), Name: v.GetName(), Policy: v.Wanted(), CreatedAt: v.GetCreatedAt(), Rack: v.GetRack(),
		Snapshot: v.GetSnapshot(), Family: v.GetFamily(), Claim: v.GetClaim(),
	}
	if s := v.GetClaimState(); s.GetGiven() != nil || s.GetFormer() != nil {
		d.ClaimState = &ClaimState{Given: s.Given, Former: s.Former, Displaced: s.Displaced}
	}
	if s := v.GetSource(); s != nil {
		d.Source = &Source{VolumeId: s.VolumeId, VolumeName: s.VolumeName}
	}
	if l := v.GetLoad(); l.GetStandby() != nil || v.GetOverwrite().GetRunning() { // a recovery must not resume it
		d.Load = &Load{Origin: l.Content(), Finished: l.Finished}
	} else if l != nil {
		d.Load = &Load{Origin: l.Origin, Target: l.Target, Backup: l.Backup, Finished: l.Finished && !v.Filling(), Live: l.Live || v.Filling()}
	}
	if d.Revert = proto.CloneOf(v.GetRevert()); d.Revert != nil {
		d.Revert.Pending = false
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
	if err != nil {
		return ""
	}
	return string(b)
}

// ParseDescription is the inverse of Volume.Description. It returns ErrCorrupt unless the
// description is that of the given volume, and drops the fields that Description omits.
func ParseDescription(id block.VolumeID, description string) (*Volume, error) {
	v, options := &Volume{}, proto.UnmarshalOptions{DiscardUnknown: true}
	err := options.Unmarshal([]byte(description), v)
	if err == nil {
		err = options.Unmarshal([]byte(v.Description()), v)
	}
	if err != nil || v.Id != id.String() || v.Policy == nil {
		return nil, fmt.Errorf("%w: the layout record of volume %s has no usable description", block.ErrCorrupt, id)
	}
	return v, nil
}

// EncryptionHeaderSize is the space that the LUKS2 header takes at the start of an encrypted volume.
// Sizes in this API include it; sizes that users give and see do not.
const EncryptionHeaderSize = 16 << 20

// headerSize returns the bytes of a volume with this policy that its user cannot use.
func (x *Policy) headerSize() int64 {
	if x.GetEncrypted() {
		return EncryptionHeaderSize
	}
	return 0
}

// UsableSize converts a size of this API to the one that users see.
func (x *Policy) UsableSize(stored int64) int64 { return max(0, stored-x.headerSize()) }

// StoredSize is the inverse of UsableSize. It keeps 0, which means an inherited size. ErrTooLarge:
// the size leaves no room for the header.
func (x *Policy) StoredSize(usable int64) (int64, error) {
	if usable <= 0 || !x.GetEncrypted() {
		return usable, nil
	}
	if most := x.UsableSize(block.MaxVolumeSize); usable > most {
		return 0, fmt.Errorf("%w: %d bytes; the largest encrypted volume has %d, because its header takes %s",
			block.ErrTooLarge, usable, most, block.FormatSize(EncryptionHeaderSize))
	}
	return usable + EncryptionHeaderSize, nil
}
