package metapb

import (
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

// IncompleteLoader begins the name of the last loader of a load that lacks data. A load has no other field
// that could record this.
const IncompleteLoader = "gabion-incomplete-load-"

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
