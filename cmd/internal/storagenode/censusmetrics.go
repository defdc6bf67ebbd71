package storagenode

import (
	"strings"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/daemon"
)

// censusMetrics say "server" for a node, because scrapers often add a label "node" of their own.
func censusMetrics(census func() *service.Census) daemon.Samples {
	d := process.Descs{}.
		Metric("server_up", "1 if the leader hears from the server, otherwise 0. Only the leader reports it.", "server", "rack").
		Metric("volumes", "Volumes and snapshots by health: healthy, resyncing, degraded, damaged, blocked. Only the leader reports it.", "kind", "health").
		Metric("disk_corrupting", "1 while the disk is at --corruption-limit; otherwise absent. Only the leader reports it.", "disk_id", "path", "server").
		Metric("scrubs_overdue", "Volumes and snapshots without a finished scrub for twice --scrub-interval. Only the leader reports it.")
	return d.Collector(func(emit process.Emit) {
		c := census()
		if c == nil {
			return
		}
		for _, n := range c.Nodes {
			emit(d["server_up"], process.Gauge, boolValue(n.GetUp()), n.GetName(), n.GetRack())
		}
		for number, name := range metapb.VolumeHealth_State_name {
			if state := metapb.VolumeHealth_State(number); state != metapb.VolumeHealth_STATE_UNSPECIFIED {
				emit(d["volumes"], process.Gauge, float64(c.Volumes[state]), "volume", strings.ToLower(name))
				emit(d["volumes"], process.Gauge, float64(c.Snapshots[state]), "snapshot", strings.ToLower(name))
			}
		}
		for _, disk := range c.CorruptingDisks {
			emit(d["disk_corrupting"], process.Gauge, 1, disk.GetId(), disk.GetPath(), disk.GetNode())
		}
		emit(d["scrubs_overdue"], process.Gauge, float64(c.OverdueScrubs))
	})
}
