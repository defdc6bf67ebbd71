package storagenode

import (
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/daemon"
)

// scheduleMetrics come from the metadata, so that they survive a change of leader.
func scheduleMetrics(volumes func() []*metapb.Volume, clock func() time.Time) daemon.Samples {
	const leaderOnly = " Only the leader reports it."
	d := process.Descs{}
	for _, kind := range metapb.ScheduleKinds() {
		what := kind.Text()
		d = d.Metric("volume_"+what+"_overdue", "1 if a scheduled "+what+" has not succeeded by its deadline."+leaderOnly, "volume_id").
			Metric("volume_"+what+"_failing", "1 if the last attempt at a scheduled "+what+" failed."+leaderOnly, "volume_id").
			Metric("volume_"+what+"_failures_total", "Failed attempts at scheduled "+what+"s."+leaderOnly, "volume_id").
			Metric("volume_last_"+what+"_timestamp_seconds", "When the last successful scheduled "+what+" began; absent before the first."+leaderOnly, "volume_id")
	}
	return d.Collector(func(emit process.Emit) {
		now := clock()
		for _, v := range volumes() {
			for _, kind := range metapb.ScheduleKinds() {
				state := v.GetSchedules().Of(kind)
				if state == nil {
					continue
				}
				what := kind.Text()
				emit(d["volume_"+what+"_overdue"], process.Gauge, boolValue(state.Overdue(now)), v.GetId())
				emit(d["volume_"+what+"_failing"], process.Gauge, boolValue(state.GetFailure() != nil), v.GetId())
				emit(d["volume_"+what+"_failures_total"], process.Counter, float64(state.GetFailures()), v.GetId())
				if last := state.GetLast(); last != nil {
					emit(d["volume_last_"+what+"_timestamp_seconds"], process.Gauge, time.Duration(last.GetStartedAt()).Seconds(), v.GetId())
				}
			}
		}
	})
}
