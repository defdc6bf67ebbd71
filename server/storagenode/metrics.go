package storagenode

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/link"
)

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

func (s *diskSet) diskMetrics(m process.Scrape) {
	disks := s.store.Reports()
	integrityMetrics(m, disks)
	for _, i := range largestImages(disks, maxImageSeries) {
		m.Gauge("disk_volume_bytes", "Space that a replica takes on the disk, for the server's 10,000 largest.", "disk_id", "path", "volume_id").Set(float64(i.bytes), i.disk.ID.String(), i.disk.Path, i.volume.String())
	}
	for _, r := range disks {
		labels := []string{r.ID.String(), r.Path}
		m.Gauge("disk_online", "1 if the disk is usable, 0 if it has failed; see the log and `gabion disk list`.", "disk_id", "path").Set(boolValue(r.Online), labels...)
		if r.Online {
			m.Gauge("disk_hung", "1 while the disk completes no writes.", "disk_id", "path").Set(boolValue(r.Hung), labels...)
			m.Gauge("disk_slow", "1 while small writes take seconds although the disk is not busy.", "disk_id", "path").Set(boolValue(r.Slow), labels...)
			m.Gauge("disk_capacity_bytes", "Capacity of the disk, excluding the reserve.", "disk_id", "path").Set(float64(r.Capacity), labels...)
			m.Gauge("disk_available_bytes", "Free space on the disk, excluding the reserve.", "disk_id", "path").Set(float64(r.Available), labels...)
			m.Counter("disk_trims_written_total", "Trims that wrote zeros because the file system cannot punch holes.", "disk_id", "path").Set(float64(r.TrimsWritten), labels...)
			m.Counter("disk_defragmented_bytes_total", "Fragmented data that the disk has made contiguous.", "disk_id", "path").Set(float64(r.Defragmented), labels...)
			m.Gauge("disk_unknown_volumes", "Volumes on the disk that the metadata service does not know; they are left alone.", "disk_id", "path").Set(float64(len(r.Unknown)), labels...)
			var total int64
			for _, bytes := range r.Used {
				total += bytes
			}
			m.Gauge("disk_images", "Replicas of volumes and snapshots on the disk.", "disk_id", "path").Set(float64(len(r.Used)), labels...)
			m.Gauge("disk_image_bytes", "Space that all replicas take on the disk; shared blocks count for each.", "disk_id", "path").Set(float64(total), labels...)
		}
	}
}

func (p *controlPlane) raftMetrics(m process.Scrape) {
	st := p.consensus.Stats()
	m.Gauge("raft_leader", "1 if this server leads the metadata service.").Set(boolValue(st.Leads))
	m.Gauge("raft_term", "Current Raft term.").Set(float64(st.Term))
	m.Gauge("raft_last_index", "Index of the last entry in the Raft log.").Set(float64(st.LastIndex))
	m.Gauge("raft_commit_index", "Index of the last committed entry.").Set(float64(st.CommitIndex))
	m.Gauge("raft_applied_index", "Index of the last entry applied to the state machine.").Set(float64(st.AppliedIndex))
	m.Gauge("raft_snapshot_index", "Index of the last entry covered by a Raft snapshot.").Set(float64(st.SnapshotIndex))
	m.Gauge("raft_log_bytes", "Size of the Raft log segments on disk.").Set(float64(st.LogBytes))
	m.Gauge("raft_stable_bytes", "Size of the term, vote and segment records on disk.").Set(float64(st.StableBytes))
	m.Gauge("raft_snapshot_bytes", "Size of the Raft snapshots on disk.").Set(float64(st.SnapshotBytes))
}

func (p *controlPlane) rebalanceMetrics(m process.Scrape) {
	r := p.service.RebalanceTotals()
	if r == nil {
		return
	}
	for state, n := range map[string]int64{"running": r.GetRunning(), "queued": r.GetQueued(), "blocked": r.GetBlocked()} {
		m.Gauge("rebalance_moves", "Planned moves by state: running, queued (or paused), blocked. Only the leader reports it.", "state").Set(float64(n), state)
	}
	m.Gauge("rebalance_left_bytes", "Estimated bytes that running and queued moves have yet to copy. Only the leader reports it.").Set(float64(r.GetBytesLeft()))
	m.Gauge("rebalance_paused", "1 if rebalancing is paused. Only the leader reports it.").Set(boolValue(r.GetSettings().GetPaused()))
}

func (s *Server) volumeMetrics(m process.Scrape) {
	for _, v := range s.manager.Status() {
		id := v.ID.String()
		m.Gauge("volume_info", "Always 1; maps a volume's id to its name.", "volume_id", "volume").Set(1, id, v.Name)
		m.Gauge("volume_size_bytes", "Size of the volume as served to clients.", "volume_id").Set(float64(v.Size), id)
		m.Gauge("volume_generation", "Generation of the volume's primary; increases with every grant.", "volume_id").Set(float64(v.Generation), id)
		m.Gauge("volume_cache_epoch", "Cache epoch; increases when acknowledged but unflushed writes may have been lost.", "volume_id").Set(float64(v.CacheEpoch), id)
		m.Gauge("volume_sessions", "Open client connections to the volume.", "volume_id").Set(float64(v.Sessions), id)
		m.Gauge("volume_problem", "1 if the volume has a problem; see `gabion status`.", "volume_id").Set(boolValue(v.Problem != ""), id)
		for state, n := range map[string]int{
			"running": v.InFlight, "queued": v.Queued, "blocked": v.Blocked, "birth": v.Allocations, "space": v.Space, "syncing": v.Syncing,
		} {
			m.Gauge("volume_requests", "Outstanding requests, by what they wait for: disk I/O (running), a conflicting request (queued), "+
				"an unreachable replica (blocked), allocation (birth), free space (space), a sync (syncing).", "volume_id", "state").Set(float64(n), id, state)
		}
		states, left := map[core.ReportedState]int{core.StateIn: 0, core.StateUnreachable: 0, core.StateResyncing: 0, core.StateOut: 0}, int64(0)
		for _, replica := range v.Replicas {
			states[replica.State]++
			left += replica.Left
		}
		for state, n := range states {
			m.Gauge("volume_members", "Replicas by state: in (in sync), away (unreachable, not marked out), joining (resyncing), out (marked out).", "volume_id", "state").Set(float64(n), id, string(state))
		}
		m.Gauge("volume_catchup_bytes", "Bytes left to compare on resyncing replicas.", "volume_id").Set(float64(left), id)
		m.Counter("volume_copied_bytes_total", "Bytes copied to replicas that lacked them.", "volume_id").Set(float64(v.Copied), id)
		if v.Limits.IOPS > 0 {
			m.Gauge("volume_iops_limit", "The volume's limit in requests per second; absent without one.", "volume_id").Set(float64(v.Limits.IOPS), id)
		}
		if v.Limits.Throughput > 0 {
			m.Gauge("volume_throughput_limit_bytes", "The volume's limit in bytes per second; absent without one.", "volume_id").Set(float64(v.Limits.Throughput), id)
		}
		m.Counter("volume_throttled_seconds_total", "Time in which at least one request waited for a rate limit.", "volume_id").Set(v.ThrottledTime.Seconds(), id)
		m.Counter("volume_limit_overruns_total", "Requests of kernel devices that started beyond the rate limits, so as not to time out.", "volume_id").Set(float64(v.Overruns), id)
		reconnects := m.Counter("volume_reconnects_total", "Connections that replaced lost ones: of kernel devices (device), and to replicas on other servers (link).", "volume_id", "kind")
		reconnects.Set(float64(v.Reconnects.Devices), id, "device")
		reconnects.Set(float64(v.Reconnects.Links), id, "link")
		held := m.Gauge("volume_held_requests", "Requests that wait for a rate limit (limit), or because the volume has enough in flight (sharing).", "volume_id", "reason")
		held.Set(float64(v.Throttled), id, "limit")
		held.Set(float64(v.Yielding), id, "sharing")
	}
}

func (s *Server) linkMetrics(m process.Scrape) {
	for side, st := range map[string]link.Stats{"served": s.replicaServer.Stats(), "used": s.dialer.Stats()} {
		m.Gauge("replica_connections", "Open replica connections: from primaries on other nodes (served), and to disks on other nodes (used).", "side").Set(float64(st.Connections), side)
		m.Counter("replica_requests_total", "Requests on replica connections.", "side").Set(float64(st.Requests), side)
		m.Counter("replica_received_bytes_total", "Bytes received on replica connections.", "side").Set(float64(st.Received), side)
		m.Counter("replica_sent_bytes_total", "Bytes sent on replica connections.", "side").Set(float64(st.Sent), side)
	}
	used := s.budget.Usage(budget.Link)
	m.Gauge("replica_payload_bytes", "Bytes of payloads in flight from primaries on other nodes, without those on trunks.").Set(float64(used.Payloads))
	m.Gauge("replica_reply_bytes", "Bytes of read data in flight for primaries on other nodes, without those on trunks.").Set(float64(used.Replies))
}

func (s *Server) budgetMetrics(m process.Scrape) {
	waiting := s.budget.Usage(budget.Direct, budget.Relayed, budget.Link).Waiting
	m.Gauge("memory_budget_bytes", "The memory for requests in flight, on NBD and replica connections together.").Set(float64(s.budget.Size()))
	m.Gauge("memory_waiting_requests", "Requests that wait for that memory. Later ones of their connections are not counted.").Set(float64(waiting))
}

func (s *Server) nbdMetrics(m process.Scrape) {
	st := s.nbd.Stats()
	m.Gauge("nbd_connections", "Open NBD connections, including those in the handshake.").Set(float64(st.Connections))
	m.Gauge("nbd_handshakes", "Connections that have not named an export yet.").Set(float64(st.HalfOpen))
	m.Gauge("nbd_payload_bytes", "Bytes of write payloads in flight on NBD connections.").Set(float64(st.PayloadBytes))
	m.Gauge("nbd_reply_bytes", "Bytes of read replies in flight on NBD connections.").Set(float64(st.ReplyBytes))
	m.Counter("nbd_stalls_total", "Times that the process or host was paused for so long that the server closed the connections of kernel devices.").Set(float64(st.Stalls))
	m.Counter("nbd_silenced_lines_total", "Log lines suppressed by rate limiting.").Set(float64(st.SilencedLines))
}

// maxImageSeries bounds the series of gabion_disk_volume_bytes in one scrape.
const maxImageSeries = 10_000

// imageUsage is the space that one volume takes on one disk.
type imageUsage struct {
	disk   *replica.Report
	volume block.VolumeID
	bytes  int64
}

// largestImages returns at most limit images. Ties go by id, so that scrapes have the same series.
func largestImages(disks []replica.Report, limit int) []imageUsage {
	var all []imageUsage
	for i := range disks {
		all = slices.Grow(all, len(disks[i].Used))
		for id, bytes := range disks[i].Used {
			all = append(all, imageUsage{&disks[i], id, bytes})
		}
	}
	slices.SortFunc(all, func(a, b imageUsage) int {
		return cmp.Or(cmp.Compare(b.bytes, a.bytes), a.volume.Compare(b.volume.UUID), a.disk.ID.Compare(b.disk.ID.UUID))
	})
	return all[:min(len(all), limit)]
}

// integrityMetrics includes failed disks, because damage often precedes a failure.
func integrityMetrics(m process.Scrape, disks []replica.Report) {
	for _, r := range disks {
		n, labels := r.Integrity, []string{r.ID.String(), r.Path}
		m.Counter("disk_corrupt_blocks_total", "Blocks of 4 KiB that did not match their checksum.", "disk_id", "path").Set(float64(n.CorruptBlocks), labels...)
		m.Counter("disk_repaired_blocks_total", "Bad blocks that were overwritten, or found to be right.", "disk_id", "path").Set(float64(n.RepairedBlocks), labels...)
		m.Counter("disk_damaged_checksum_pages_total", "Pages of checksum files that were damaged, other than by a crash.", "disk_id", "path").Set(float64(n.DamagedPages), labels...)
		m.Counter("disk_read_errors_total", "Reads that the device failed.", "disk_id", "path").Set(float64(n.ReadErrors), labels...)
		m.Counter("disk_checksum_cache_hits_total", "Lookups of checksum pages that the cache answered.", "disk_id", "path").Set(float64(n.CacheHits), labels...)
		m.Counter("disk_checksum_cache_misses_total", "Lookups of checksum pages that were not in the cache.", "disk_id", "path").Set(float64(n.CacheMisses), labels...)
		m.Gauge("disk_checksum_cache_bytes", "The disk's part of the server's --checksum-cache that is in use.", "disk_id", "path").Set(float64(n.CacheBytes), labels...)
	}
}

// scrubMetrics come from the metadata, so that they cover snapshots and closed volumes.
func scrubMetrics(m process.Scrape, volumes []*metapb.Volume) {
	for _, v := range volumes {
		if v.GetIntegrity().GetDamage() != nil || v.Filling() && v.GetLoad().GetPermanent() {
			m.Gauge("volume_damaged", "1 while the volume or snapshot is known to have lost or conflicting blocks; otherwise absent. Only the leader reports it.", "volume_id").Set(1, v.GetId())
		}
		if s := v.GetIntegrity().GetLast(); s != nil {
			m.Gauge("volume_last_scrub_timestamp_seconds", "When the last scrub of the volume or snapshot finished; absent before the first. Only the leader reports it.", "volume_id").Set(time.Duration(s.GetFinishedAt()).Seconds(), v.GetId())
			m.Gauge("volume_lost_blocks", "Blocks that the last scrub found on no replica. Only the leader reports it.", "volume_id").Set(float64(s.GetLost()), v.GetId())
			m.Gauge("volume_conflicting_blocks", "Blocks in which the last scrub found the replicas to disagree without a majority. Only the leader reports it.", "volume_id").Set(float64(s.GetConflicts()), v.GetId())
		}
	}
}

// volumesIfLeader returns all volumes and snapshots on the Raft leader, and none elsewhere.
func (p *controlPlane) volumesIfLeader() []*metapb.Volume {
	if !p.consensus.Stats().Leads {
		return nil
	}
	return p.machine.View().Select(metadata.Position{}, 0, func(v *metapb.Volume) bool { return v.GetDeletion() == nil })
}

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
