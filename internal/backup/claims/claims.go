// Package claims gives the CSI controller the servers' backup targets.
package claims

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Backups is controller.BackupService over the metadata API.
type Backups struct{ API metapb.MetadataClient }

var _ controller.BackupService = Backups{}

// OfVolume implements controller.BackupService.
func (s Backups) OfVolume(ctx context.Context, target string, id block.VolumeID) (records []controller.BackupRecord, err error) {
	t := remote.Target{API: s.API, Name: target}
	list, err := t.Find(ctx, remote.VolumeIDPrefix+id.String())
	if errors.Is(err, block.ErrNotFound) {
		if _, err := t.Locate(ctx); err != nil {
			return nil, fmt.Errorf("%w: %v", block.ErrPrecondition, err)
		}
	}
	for _, b := range list {
		records = append(records, recordOf(b))
	}
	return records, err
}

// OfClaim implements controller.BackupService.
func (s Backups) OfClaim(ctx context.Context, target, repository string, claim controller.Claim) ([]controller.BackupRecord, error) {
	list, err := remote.Target{API: s.API, Name: target, Repository: repository}.Find(ctx, "")
	return ofClaim(list, claim), err
}

// ofClaim selects a claim's backups and the unreadable ones. The ids of one volume's backups begin
// alike, so a readable backup can show that an unreadable one is of another claim.
func ofClaim(list []backup.Backup, claim controller.Claim) (records []controller.BackupRecord) {
	named := func(b backup.Backup) bool { return b.ClaimNamespace == claim.Namespace && b.ClaimName == claim.Name }
	volumes := map[string]bool{}
	for _, b := range list {
		if named(b) {
			volumes[b.VolumeID] = true
		}
	}
	// The backup of a snapshot that has outlived its volume records no claim.
	matches := func(b backup.Backup) bool { return named(b) || b.ClaimName == "" && volumes[b.VolumeID] }
	ours, others := map[string]bool{}, map[string]bool{}
	for _, b := range list {
		if matches(b) {
			ours[groupOf(b)] = true
		} else if b.State != backup.Unreadable {
			others[groupOf(b)] = true
		}
	}
	groups := backup.GroupsIn(list)
	for _, b := range list {
		if matches(b) || b.State == backup.Unreadable {
			r := recordOf(b)
			r.Unrelated = others[groupOf(b)] && !ours[groupOf(b)]
			r.Grouped, r.PartialGroup, r.GroupOmits = b.GroupID != "", groups.Partial(b), b.GroupOmitted > 0
			records = append(records, r)
		}
	}
	return records
}

func groupOf(b backup.Backup) string {
	group, _, _ := strings.Cut(b.ID, "-")
	return group
}

// BackUp implements controller.BackupService.
func (s Backups) BackUp(ctx context.Context, target string, snapshot block.VolumeID) error {
	_, err := remote.Target{API: s.API, Name: target}.BackUp(ctx, &metapb.BackupJob_Create{VolumeId: snapshot.String()}, nil)
	return err
}

// Delete implements controller.BackupService.
func (s Backups) Delete(ctx context.Context, b controller.Backup) error {
	_, err := remote.Target{API: s.API, Name: b.Target}.Delete(ctx, remote.CSIBackupPrefix+b.ID, nil)
	return err
}

// Origin implements controller.BackupService.
func (s Backups) Origin(ctx context.Context, id block.VolumeID) (controller.Backup, error) {
	r, err := s.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}})
	load := r.GetVolume().GetLoad()
	return controller.Backup{Target: load.GetTarget(), ID: load.GetBackup()}, err
}

func recordOf(b backup.Backup) controller.BackupRecord {
	id, _, _ := strings.Cut(b.SnapshotID, "@") // without the cache epoch
	snapshot, _ := block.ParseUUID(id)         // an unreadable backup has none
	return controller.BackupRecord{
		ID: b.ID, Finished: b.State == backup.Finished, Incomplete: b.State == backup.Incomplete,
		Unreadable: b.State == backup.Unreadable, Problem: b.Problem,
		Cluster: b.ClusterID, Snapshot: block.VolumeID{UUID: snapshot}, SnapshotName: b.SnapshotName, TakenAt: b.TakenAt,
		Size: (&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size), BlockSize: uint32(b.BlockSize), Encrypted: b.Encrypted,
		Volume: b.VolumeID, Origin: b.Origin,
	}
}
