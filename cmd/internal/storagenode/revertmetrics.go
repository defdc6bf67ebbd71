package storagenode

import (
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/server/daemon"
)

// revertMetrics let an alert tell a revert from lost writes, since both raise the cache epoch.
func (s *Server) revertMetrics() daemon.Samples {
	d := process.Descs{}.
		Metric("volume_last_revert_timestamp_seconds", "When the last revert of the volume was requested; absent before the first. Only the leader reports it.", "volume_id")
	return d.Collector(func(emit process.Emit) {
		for _, v := range s.volumesIfLeader() {
			if r := v.GetRevert(); r != nil {
				emit(d["volume_last_revert_timestamp_seconds"], process.Gauge, time.Duration(r.GetRequestedAt()).Seconds(), v.GetId())
			}
		}
	})
}
