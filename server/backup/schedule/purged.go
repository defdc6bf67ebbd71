package schedule

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// deletionsPerSurvey bounds how long the backups of purged volumes delay overdue scrubs.
const deletionsPerSurvey = 256

// expirePurged deletes the backups of purged volumes that a policy has let expire. It decides again
// before each deletion, because deletions take long and the policy may change meanwhile.
func (s *Surveyor) expirePurged(ctx context.Context, target jobs.Target, catalog *backup.Catalog) (deleted int, err error) {
	expiry := newPurgedExpiry(s.View(), target, catalog)
	if len(expiry.periods) == 0 {
		return 0, nil
	}
	err = jobs.Watch(ctx, target.Name, func(ctx context.Context, progress func()) (failure error) {
		for _, volume := range catalog.Volumes() {
			for deleted < deletionsPerSurvey && ctx.Err() == nil {
				if v := s.View(); v != expiry.view {
					expiry = newPurgedExpiry(v, target, catalog)
				}
				id, err := expiry.next(ctx, volume, s.Clock())
				if err == nil && id == "" {
					break
				}
				if err == nil {
					_, err = target.Delete(ctx, id, func(backup.Freed) { progress() })
				}
				if err != nil { // one backup that cannot be deleted must not keep those of other volumes
					failure = err
					break
				}
				s.Log.Info("deleted a backup of a purged volume", "volume_id", volume, "target", target.Name, "backup_id", id)
				catalog.Forget(id)
				deleted++
				progress()
			}
		}
		return failure
	})
	return deleted, err
}

// purgedExpiry decides which backups of purged volumes expire in one target.
type purgedExpiry struct {
	view    *metadata.View
	target  jobs.Target
	catalog *backup.Catalog
	periods map[string]time.Duration // by the label of a policy's backups
	// holders returns the volumes that record each claim, also the deleted ones.
	holders   func() map[string][]string
	reclaimed func() map[string]bool // see reclaimedGroups
}

func newPurgedExpiry(v *metadata.View, target jobs.Target, catalog *backup.Catalog) purgedExpiry {
	e := purgedExpiry{view: v, target: target, catalog: catalog, periods: map[string]time.Duration{}}
	for _, p := range v.Settings().GetBackupPolicies() {
		if p.GetExpirePurged() > 0 && !p.GetRetentionSuspended() && p.GetSettings().Schedule(backups).Target == target.Name {
			e.periods[labelOf(metapb.SchedulePolicy{From: p})] = time.Duration(p.GetExpirePurged())
		}
	}
	e.reclaimed = sync.OnceValue(func() map[string]bool { return reclaimedGroups(v) })
	e.holders = sync.OnceValue(func() map[string][]string {
		holders := map[string][]string{}
		for _, vol := range v.Volumes(metadata.Position{}, 0) {
			if claim := vol.GetClaim().Text(); claim != "" && !vol.GetSnapshot() && !vol.GetClaimState().GetTemporary() {
				holders[claim] = append(holders[claim], vol.GetId())
			}
		}
		return holders
	})
	return e
}

// next returns the oldest expired backup of a volume, or "". Only a tombstone shows a purge: a
// volume that the metadata merely lacks may be another cluster's, or await a quorum recovery.
func (e purgedExpiry) next(ctx context.Context, volume string, now time.Time) (string, error) {
	id, invalid := metapb.ParseVolumeID("volume id", volume)
	if _, purged := e.view.Tombstone(id); invalid != nil || !purged {
		return "", nil
	}
	own := slices.DeleteFunc(e.catalog.OfVolume(volume), func(b backup.Backup) bool { return b.State == backup.Unreadable })
	age, cluster := jobs.AgeIn(e.view, now), e.view.Cluster().GetClusterId()
	expired := func(b backup.Backup) bool {
		period, covered := e.periods[b.Schedule]
		return covered && b.ClusterID == cluster && age(own[len(own)-1]) >= period
	}
	i := slices.IndexFunc(own, expired)
	if i < 0 || slices.ContainsFunc(claimsIn(own), func(claim string) bool { return e.needs(claim, own[i]) }) {
		return "", nil
	}
	// The damaged backups that follow the last good one go before it.
	if j := slices.IndexFunc(own[i:], func(b backup.Backup) bool { return b.Suspect }); j > 0 && own[i].Good() && !slices.ContainsFunc(own[i+1:], backup.Backup.Good) {
		if i += j; !expired(own[i]) {
			return "", nil
		}
	}
	b, err := e.target.Get(ctx, own[i].ID) // the catalog has only a part of the record
	if err != nil || b.State == backup.Unreadable || age(b) < e.target.MinAge || jobs.Restoring(e.view, b.ID) != nil || inLastGroup(e.view, b, e.reclaimed) {
		return "", err
	}
	return b.ID, nil
}

func claimsIn(list []backup.Backup) (claims []string) {
	for _, b := range list {
		if claim := b.Claim(); claim != "" && !slices.Contains(claims, claim) {
			claims = append(claims, claim)
		}
	}
	return claims
}

// needs reports whether a restore of a claim by name still depends on a purged volume's backup.
func (e purgedExpiry) needs(claim string, b backup.Backup) bool {
	lacksOwn := func(holder string) bool {
		return !slices.ContainsFunc(e.catalog.OfVolume(holder), func(own backup.Backup) bool { return own.Good() && own.Claim() == claim })
	}
	return slices.ContainsFunc(e.holders()[claim], lacksOwn) || succession.Decisive(e.catalog.History(claim), b.ID)
}
