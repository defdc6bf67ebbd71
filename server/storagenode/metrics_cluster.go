package storagenode

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// censusMetrics say "server" for a node, because scrapers often add a label "node" of their own.
func (p *controlPlane) censusMetrics(m process.Scrape) {
	c := p.service.Census()
	if c == nil {
		return
	}
	for _, n := range c.Nodes {
		m.Gauge("server_up", "1 if the leader hears from the server, otherwise 0. Only the leader reports it.", "server", "rack").Set(boolValue(n.GetUp()), n.GetName(), n.GetRack())
	}
	for number, name := range metapb.VolumeHealth_State_name {
		if state := metapb.VolumeHealth_State(number); state != metapb.VolumeHealth_STATE_UNSPECIFIED {
			volumes := m.Gauge("volumes", "Volumes and snapshots by health: healthy, resyncing, degraded, damaged, blocked. Only the leader reports it.", "kind", "health")
			volumes.Set(float64(c.Volumes[state]), "volume", strings.ToLower(name))
			volumes.Set(float64(c.Snapshots[state]), "snapshot", strings.ToLower(name))
		}
	}
	for _, disk := range c.CorruptingDisks {
		m.Gauge("disk_corrupting", "1 while the disk is at --corruption-limit; otherwise absent. Only the leader reports it.", "disk_id", "path", "server").Set(1, disk.GetId(), disk.GetPath(), disk.GetNode())
	}
	for id, space := range c.Spaces {
		m.Gauge("disk_reclaimable_bytes", "Used space that the disk gives up when it is needed. Only the leader reports it.", "disk_id").Set(float64(space.GetReclaimable()), id)
	}
	for _, w := range c.Waits {
		m.Gauge("volume_wait_seconds", "Age of the volume's oldest request, if that is 5 s or more and no outage or rate limit explains it; otherwise absent. Only the leader reports it.",
			"volume_id", "waits_for", "server", "disk_id").Set(float64(w.GetSeconds()), w.GetVolumeId(), strings.ToLower(w.GetReason().String()), w.Node, w.GetDiskId())
	}
	m.Gauge("scrubs_overdue", "Volumes and snapshots without a finished scrub for twice --scrub-interval. Only the leader reports it.").Set(float64(c.OverdueScrubs))
}

// claimMetrics maps volumes to their claims. The leader alone reports them, so that a join on
// volume_id finds one series. Prometheus would rename a label called "namespace".
func (p *controlPlane) claimMetrics(m process.Scrape) {
	for _, v := range p.volumesIfLeader() {
		if c := v.GetClaim(); c != nil {
			m.Gauge("volume_claim_info", "Always 1; maps a volume's id to the claim that it was created for. Only the leader reports it.", "volume_id", "claim_namespace", "claim").Set(1, v.GetId(), c.GetNamespace(), c.GetName())
		}
	}
}

// revertMetrics let an alert tell a revert from lost writes, since both raise the cache epoch.
func (p *controlPlane) revertMetrics(m process.Scrape) {
	for _, v := range p.volumesIfLeader() {
		if r := v.GetRevert(); r != nil {
			m.Gauge("volume_last_revert_timestamp_seconds", "When the last revert of the volume was requested; absent before the first. Only the leader reports it.", "volume_id").Set(time.Duration(r.GetRequestedAt()).Seconds(), v.GetId())
		}
	}
}

const leaderOnly = " Only the leader reports it."

// scheduleMetrics come from the metadata, so that they survive a change of leader.
func (p *controlPlane) scheduleMetrics(m process.Scrape) {
	now := time.Now()
	for _, v := range p.volumesIfLeader() {
		for _, kind := range metapb.ScheduleKinds() {
			state := v.GetSchedules().Of(kind)
			if state == nil {
				continue
			}
			what := kind.Text()
			m.Gauge("volume_"+what+"_overdue", "1 if a scheduled "+what+" has not succeeded by its deadline."+leaderOnly, "volume_id").Set(boolValue(state.Overdue(now)), v.GetId())
			m.Gauge("volume_"+what+"_failing", "1 if the last attempt at a scheduled "+what+" failed."+leaderOnly, "volume_id").Set(boolValue(state.GetFailure() != nil), v.GetId())
			m.Counter("volume_"+what+"_failures_total", "Failed attempts at scheduled "+what+"s."+leaderOnly, "volume_id").Set(float64(state.GetFailures()), v.GetId())
		}
		if last := v.GetSchedules().GetSnapshot().GetLast(); last != nil {
			m.Gauge("volume_last_snapshot_timestamp_seconds", "When the last successful scheduled snapshot began; absent before the first."+leaderOnly, "volume_id").Set(time.Duration(last.GetStartedAt()).Seconds(), v.GetId())
		}
	}
}

// restoreMetrics report what the status says of each volume that should have backups.
func (p *controlPlane) restoreMetrics(m process.Scrape) {
	of := p.service.Restorability()
	for _, v := range p.volumesIfLeader() {
		restorabilityMetrics(m, v.GetId(), of(v))
	}
}

func restorabilityMetrics(m process.Scrape, volumeID string, r *metapb.Restorability) {
	if !r.GetWanted() {
		return
	}
	if r.GetState() == metapb.Restorability_RESTORABLE || r.GetProblem() != "" {
		m.Gauge("volume_restorable", "1 if the volume can be restored from its last backup, otherwise 0; absent if it needs none, awaits its first, or a new leader is checking it."+leaderOnly, "volume_id").Set(boolValue(r.GetProblem() == ""), volumeID)
	}
	if r.GetBackupId() != "" || r.GetState() == metapb.Restorability_LOST {
		m.Gauge("volume_last_backup_timestamp_seconds", "The moment of the volume's newest good backup; 0 if all are lost; absent before the first, or if it needs none."+leaderOnly, "volume_id").Set(time.Duration(r.GetTakenAt()).Seconds(), volumeID)
	}
	if r.GetVerifiedAt() != 0 {
		m.Gauge("volume_backup_verified_timestamp_seconds", "When a scrub last finished reading the volume's backups; absent before the first."+leaderOnly, "volume_id").Set(time.Duration(r.GetVerifiedAt()).Seconds(), volumeID)
	}
}

// standbyMetrics come from the metadata, so that they survive a change of leader.
func (p *controlPlane) standbyMetrics(m process.Scrape) {
	now := time.Now()
	for _, v := range p.volumesIfLeader() {
		if v.Standby() == nil {
			continue
		}
		l := v.GetLoad()
		failing := l.GetFailure() != "" || l.GetSuspended() || l.GetStandby().GetStopped()
		m.Gauge("volume_standby_failing", "1 if a standby has an error, or has stopped following."+leaderOnly, "volume_id").Set(boolValue(failing), v.GetId())
		if applied := l.GetStandby().GetApplied(); applied != nil {
			lag := max(now.Sub(time.Unix(0, applied.GetTakenAt())), 0)
			m.Gauge("volume_standby_lag_seconds", "The age of the backup that a standby has applied; absent before the first."+leaderOnly, "volume_id").Set(lag.Seconds(), v.GetId())
		}
	}
}
