package storagenode

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

// This file reports latencies and waits. See "Latencies and waits" in
// raft/internal/liveness/DESIGN.md.

// listOverhead bounds the bytes of an entry's tag and length in a repeated field.
const listOverhead = 5

// addSlowness adds waits and latencies to a heartbeat, the worst first, up to half of its limit.
func addSlowness(in *metapb.ReportDisksRequest, disks []replica.Report, waits []*metapb.Wait, volumes []*metapb.VolumeLatency) {
	in.DiskLatencies = map[string]*metapb.Latency{}
	for _, d := range disks {
		if d.Online {
			in.DiskLatencies[d.ID.String()] = latencyTo(d.Latency)
		}
	}
	slices.SortFunc(waits, func(a, b *metapb.Wait) int { return cmp.Compare(b.GetSeconds(), a.GetSeconds()) })
	room := maxHeartbeat/2 - proto.Size(in)
	in.Waits = fitting(waits, &room)
	if in.VolumeLatencies = fitting(volumes, new(room)); len(in.VolumeLatencies) < len(volumes) {
		slices.SortFunc(volumes, func(a, b *metapb.VolumeLatency) int { return cmp.Compare(worstLatency(b), worstLatency(a)) })
		in.VolumeLatencies = fitting(volumes, &room)
	}
}

// fitting returns the start of a list that fits into room, and subtracts its size.
func fitting[M proto.Message](list []M, room *int) []M {
	for i, m := range list {
		if *room -= proto.Size(m) + listOverhead; *room < 0 {
			return list[:i]
		}
	}
	return list
}

func worstLatency(v *metapb.VolumeLatency) (worst float32) {
	for _, l := range v.GetReplicas() {
		worst = max(worst, l.GetWrite(), l.GetFlush())
	}
	return worst
}

func latencyTo(f latency.Figures) *metapb.Latency {
	seconds := func(f latency.Figure) float32 { return float32(f.Recent.Seconds()) }
	return &metapb.Latency{Write: seconds(f.Write), Flush: seconds(f.Flush), Probe: seconds(f.Probe)}
}

func volumeLatencies(all primary.Latencies) (list []*metapb.VolumeLatency) {
	for id, replicas := range all.ByVolume {
		v := &metapb.VolumeLatency{VolumeId: id.String(), Replicas: make(map[string]*metapb.Latency, len(replicas))}
		for disk, f := range replicas {
			v.Replicas[disk.String()] = latencyTo(f)
		}
		list = append(list, v)
	}
	return list
}

var waitReasons = map[core.WaitReason]metapb.Wait_Reason{
	core.WaitReplica: metapb.Wait_REPLICA, core.WaitFlush: metapb.Wait_FLUSH, core.WaitLease: metapb.Wait_LEASE,
	core.WaitMetadata: metapb.Wait_METADATA, core.WaitQueue: metapb.Wait_QUEUE, core.WaitBackup: metapb.Wait_BACKUP,
}

// primaryWaits returns the long waits in the volumes that this server serves.
func primaryWaits(volumes []core.VolumeStatus) (list []*metapb.Wait) {
	for _, v := range volumes {
		reason, waits := waitReasons[v.Wait.Reason]
		if !waits {
			continue
		}
		w := &metapb.Wait{VolumeId: v.ID.String(), Reason: reason, Seconds: uint32(v.Wait.Age / time.Second), Connection: v.Wait.Connection, Stuck: v.Wait.Stuck}
		if !v.Wait.Disk.IsZero() {
			w.DiskId = v.Wait.Disk.String()
		}
		list = append(list, w)
	}
	return list
}

// latencyMetrics have a series for each disk, never for each replica.
func (s *Server) latencyMetrics(m process.Scrape) {
	for _, r := range s.disks.store.Reports() {
		if !r.Online {
			continue
		}
		for op, f := range map[string]latency.Figure{"write": r.Latency.Write, "flush": r.Latency.Flush, "probe": r.Latency.Probe} {
			m.Counter("disk_timed_operations_total", "Operations that were timed at the disk: every flush and probe, and a sample of the writes.", "disk_id", "path", "op").Set(float64(f.Count), r.ID.String(), r.Path, op)
			m.Counter("disk_timed_seconds_total", "Time that those operations took.", "disk_id", "path", "op").Set(f.Total.Seconds(), r.ID.String(), r.Path, op)
		}
	}
	type series struct{ server, op string }
	peers, view := map[series]latency.Figure{}, s.machine.View()
	for disk, figures := range s.manager.Latencies().ByDisk {
		server := view.Disk(disk).LastNode()
		for op, f := range map[string]latency.Figure{"write": figures.Write, "flush": figures.Flush} {
			sum := peers[series{server, op}]
			peers[series{server, op}] = latency.Figure{Count: sum.Count + f.Count, Total: sum.Total + f.Total}
		}
	}
	for k, f := range peers {
		m.Counter("peer_timed_operations_total", "Operations on a server's replicas that this server's primaries timed: every flush, and a sample of the writes.", "server", "op").Set(float64(f.Count), k.server, k.op)
		m.Counter("peer_timed_seconds_total", "Time that those operations took, including the network.", "server", "op").Set(f.Total.Seconds(), k.server, k.op)
	}
}
