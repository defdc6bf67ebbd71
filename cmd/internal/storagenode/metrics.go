package storagenode

import (
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/server/daemon"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica/link"
)

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

func (s *Server) diskMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("disk_capacity_bytes", "Capacity of the disk, excluding the reserve.", "disk_id", "path").
		Metric("disk_available_bytes", "Free space on the disk, excluding the reserve.", "disk_id", "path").
		Metric("disk_online", "1 if the disk is usable, 0 if it has failed; see the log and `gabion disk list`.", "disk_id", "path").
		Metric("disk_hung", "1 while the disk completes no writes.", "disk_id", "path").
		Metric("disk_slow", "1 while small writes take seconds although the disk is not busy.", "disk_id", "path").
		Metric("disk_trims_written_total", "Trims that wrote zeros because the file system cannot punch holes.", "disk_id", "path").
		Metric("disk_unknown_volumes", "Volumes on the disk that the metadata service does not know; they are left alone.", "disk_id", "path").
		Metric("disk_images", "Replicas of volumes and snapshots on the disk.", "disk_id", "path").
		Metric("disk_image_bytes", "Space that all replicas take on the disk; shared blocks count for each.", "disk_id", "path").
		Metric("disk_volume_bytes", "Space that a replica takes on the disk, for the server's 10,000 largest.", "disk_id", "path", "volume_id")
	return d.Collector(func(emit process.Emit) {
		disks := s.store.Reports()
		for _, i := range largestImages(disks, maxImageSeries) {
			emit(d["disk_volume_bytes"], process.Gauge, float64(i.bytes), i.disk.ID.String(), i.disk.Path, i.volume.String())
		}
		for _, r := range disks {
			labels := []string{r.ID.String(), r.Path}
			emit(d["disk_online"], process.Gauge, boolValue(r.Online), labels...)
			if r.Online {
				emit(d["disk_hung"], process.Gauge, boolValue(r.Hung), labels...)
				emit(d["disk_slow"], process.Gauge, boolValue(r.Slow), labels...)
				emit(d["disk_capacity_bytes"], process.Gauge, float64(r.Capacity), labels...)
				emit(d["disk_available_bytes"], process.Gauge, float64(r.Available), labels...)
				emit(d["disk_trims_written_total"], process.Counter, float64(r.TrimsWritten), labels...)
				emit(d["disk_unknown_volumes"], process.Gauge, float64(len(r.Unknown)), labels...)
				var total int64
				for _, bytes := range r.Used {
					total += bytes
				}
				emit(d["disk_images"], process.Gauge, float64(len(r.Used)), labels...)
				emit(d["disk_image_bytes"], process.Gauge, float64(total), labels...)
			}
		}
	})
}

func (s *Server) raftMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("raft_leader", "1 if this server leads the metadata service.").
		Metric("raft_term", "Current Raft term.").
		Metric("raft_last_index", "Index of the last entry in the Raft log.").
		Metric("raft_commit_index", "Index of the last committed entry.").
		Metric("raft_applied_index", "Index of the last entry applied to the state machine.").
		Metric("raft_snapshot_index", "Index of the last entry covered by a Raft snapshot.").
		Metric("raft_log_bytes", "Size of the Raft log segments on disk.").
		Metric("raft_stable_bytes", "Size of the term, vote and segment records on disk.").
		Metric("raft_snapshot_bytes", "Size of the Raft snapshots on disk.")
	return d.Collector(func(emit process.Emit) {
		st := s.consensus.Stats()
		for name, value := range map[string]float64{
			"raft_leader": boolValue(st.Leads), "raft_term": float64(st.Term), "raft_last_index": float64(st.LastIndex),
			"raft_commit_index": float64(st.CommitIndex), "raft_applied_index": float64(st.AppliedIndex),
			"raft_snapshot_index": float64(st.SnapshotIndex), "raft_log_bytes": float64(st.LogBytes),
			"raft_stable_bytes": float64(st.StableBytes), "raft_snapshot_bytes": float64(st.SnapshotBytes),
		} {
			emit(d[name], process.Gauge, value)
		}
	})
}

func (s *Server) rebalanceMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("rebalance_moves", "Planned moves by state: running, queued (or paused), blocked. Only the leader reports it.", "state").
		Metric("rebalance_left_bytes", "Estimated bytes that running and queued moves have yet to copy.").
		Metric("rebalance_paused", "1 if rebalancing is paused.")
	return d.Collector(func(emit process.Emit) {
		r := s.service.RebalanceTotals()
		if r == nil {
			return
		}
		for state, n := range map[string]int64{"running": r.GetRunning(), "queued": r.GetQueued(), "blocked": r.GetBlocked()} {
			emit(d["rebalance_moves"], process.Gauge, float64(n), state)
		}
		emit(d["rebalance_left_bytes"], process.Gauge, float64(r.GetBytesLeft()))
		emit(d["rebalance_paused"], process.Gauge, boolValue(r.GetSettings().GetPaused()))
	})
}

func (s *Server) volumeMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("volume_info", "Always 1; maps a volume's id to its name.", "volume_id", "volume").
		Metric("volume_size_bytes", "Size of the volume as served to clients.", "volume_id").
		Metric("volume_generation", "Generation of the volume's primary; increases with every grant.", "volume_id").
		Metric("volume_cache_epoch", "Cache epoch; increases when acknowledged but unflushed writes may have been lost.", "volume_id").
		Metric("volume_sessions", "Open client connections to the volume.", "volume_id").
		Metric("volume_problem", "1 if the volume has a problem; see `gabion status`.", "volume_id").
		Metric("volume_requests", "Outstanding requests, by what they wait for: disk I/O (running), a conflicting request (queued), "+
			"an unreachable replica (blocked), allocation (birth), free space (space), a sync (syncing).", "volume_id", "state").
		Metric("volume_members", "Replicas by state: in (in sync), away (unreachable, not marked out), joining (resyncing), out (marked out).", "volume_id", "state").
		Metric("volume_catchup_bytes", "Bytes left to compare on resyncing replicas.", "volume_id").
		Metric("volume_copied_bytes_total", "Bytes copied to replicas that lacked them.", "volume_id").
		Metric("volume_iops_limit", "The volume's limit in requests per second; absent without one.", "volume_id").
		Metric("volume_throughput_limit_bytes", "The volume's limit in bytes per second; absent without one.", "volume_id").
		Metric("volume_throttled_seconds_total", "Time in which at least one request waited for a rate limit.", "volume_id").
		Metric("volume_limit_overruns_total", "Requests of kernel devices that started beyond the rate limits, so as not to time out.", "volume_id").
		Metric("volume_held_requests", "Requests that wait for a rate limit (limit), or yield to other volumes on a disk (sharing).", "volume_id", "reason")
	return d.Collector(func(emit process.Emit) {
		for _, v := range s.manager.Status() {
			id := v.ID.String()
			emit(d["volume_info"], process.Gauge, 1, id, v.Name)
			emit(d["volume_size_bytes"], process.Gauge, float64(v.Size), id)
			emit(d["volume_generation"], process.Gauge, float64(v.Generation), id)
			emit(d["volume_cache_epoch"], process.Gauge, float64(v.CacheEpoch), id)
			emit(d["volume_sessions"], process.Gauge, float64(v.Sessions), id)
			emit(d["volume_problem"], process.Gauge, boolValue(v.Problem != ""), id)
			for state, n := range map[string]int{
				"running": v.InFlight, "queued": v.Queued, "blocked": v.Blocked, "birth": v.Births, "space": v.Space, "syncing": v.Syncing,
			} {
				emit(d["volume_requests"], process.Gauge, float64(n), id, state)
			}
			states, left := map[primary.MemberState]int{primary.MemberIn: 0, primary.MemberAway: 0, primary.MemberJoining: 0, primary.MemberOut: 0}, int64(0)
			for _, m := range v.Members {
				states[m.State]++
				left += m.Left
			}
			for state, n := range states {
				emit(d["volume_members"], process.Gauge, float64(n), id, string(state))
			}
			emit(d["volume_catchup_bytes"], process.Gauge, float64(left), id)
			emit(d["volume_copied_bytes_total"], process.Counter, float64(v.Copied), id)
			for name, limit := range map[string]int64{"volume_iops_limit": v.Limits.IOPS, "volume_throughput_limit_bytes": v.Limits.Throughput} {
				if limit > 0 {
					emit(d[name], process.Gauge, float64(limit), id)
				}
			}
			emit(d["volume_throttled_seconds_total"], process.Counter, v.ThrottledTime.Seconds(), id)
			emit(d["volume_limit_overruns_total"], process.Counter, float64(v.Overruns), id)
			emit(d["volume_held_requests"], process.Gauge, float64(v.Throttled), id, "limit")
			emit(d["volume_held_requests"], process.Gauge, float64(v.Yielding), id, "sharing")
		}
	})
}

func (s *Server) linkMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("replica_connections", "Open replica connections: from primaries on other nodes (served), and to disks on other nodes (used).", "side").
		Metric("replica_requests_total", "Requests on replica connections.", "side").
		Metric("replica_received_bytes_total", "Bytes received on replica connections.", "side").
		Metric("replica_sent_bytes_total", "Bytes sent on replica connections.", "side")
	return d.Collector(func(emit process.Emit) {
		for side, st := range map[string]link.Stats{"served": s.replicaServer.Stats(), "used": s.dialer.Stats()} {
			emit(d["replica_connections"], process.Gauge, float64(st.Connections), side)
			emit(d["replica_requests_total"], process.Counter, float64(st.Requests), side)
			emit(d["replica_received_bytes_total"], process.Counter, float64(st.Received), side)
			emit(d["replica_sent_bytes_total"], process.Counter, float64(st.Sent), side)
		}
	})
}

func (s *Server) nbdMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("nbd_connections", "Open NBD connections, including those in the handshake.").
		Metric("nbd_handshakes", "Connections that have not named an export yet.").
		Metric("nbd_payload_bytes", "Bytes of write payloads in flight beyond the per-connection allowances.").
		Metric("nbd_reply_bytes", "Bytes of read replies in flight beyond the per-connection allowances.").
		Metric("nbd_stalls_total", "Times that the process or host was paused for so long that the server closed the connections of kernel devices.").
		Metric("nbd_silenced_lines_total", "Log lines suppressed by rate limiting.")
	return d.Collector(func(emit process.Emit) {
		st := s.nbd.Stats()
		emit(d["nbd_connections"], process.Gauge, float64(st.Connections))
		emit(d["nbd_handshakes"], process.Gauge, float64(st.HalfOpen))
		emit(d["nbd_payload_bytes"], process.Gauge, float64(st.PayloadBytes))
		emit(d["nbd_reply_bytes"], process.Gauge, float64(st.ReplyBytes))
		emit(d["nbd_stalls_total"], process.Counter, float64(st.Stalls))
		emit(d["nbd_silenced_lines_total"], process.Counter, float64(st.SilencedLines))
	})
}
