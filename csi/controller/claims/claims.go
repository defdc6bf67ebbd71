// Package claims gives the CSI controller the servers' backup targets.
package claims

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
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
	list, err := remote.Target{API: s.API, Name: target, Repository: repository}.Search(ctx, claim.Namespace+"/"+claim.Name)
	return ofClaim(list, claim), err
}

// ofClaim returns the records of a claim's history.
func ofClaim(list []backup.Backup, claim controller.Claim) (records []controller.BackupRecord) {
	byID := map[string]*backup.Backup{}
	for i := range list {
		byID[list[i].ID] = &list[i]
	}
	for _, h := range backup.History(list, claim.Namespace+"/"+claim.Name) {
		r := recordOf(*byID[h.ID])
		r.Unrelated, r.Grouped, r.PartialGroup, r.GroupOmits = h.Unrelated, h.Grouped, h.PartialGroup, h.GroupOmits
		records = append(records, r)
	}
	return records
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
		Volume: b.VolumeID, Origin: b.Origin, Place: b.Place,
	}
}
