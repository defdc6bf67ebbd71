package primary

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// This file times the replicas' writes and syncs. See LATENCY.md.

// replicaMeters times one replica, or all that this server uses on one disk.
type replicaMeters struct{ write, flush latency.Meter }

func (m *replicaMeters) read(now latency.Instant) latency.Figures {
	return latency.Figures{Write: m.write.Read(now), Flush: m.flush.Read(now)}
}

// writeTimer times the first write of a volume after each tick. The volume's mu guards it.
type writeTimer struct {
	due   bool
	op    *core.Op // being timed, or nil
	left  int      // its outstanding IOs
	began latency.Instant
}

// started picks the next write among ops that are about to start.
func (t *writeTimer) started(ops []*core.Op) {
	if !t.due || t.op != nil {
		return
	}
	for _, op := range ops {
		if op.Req.Op == block.OpWrite {
			*t = writeTimer{op: op, left: len(op.IOs), began: latency.Now()}
			for i := range op.IOs {
				if rep := op.IOs[i].Replica; rep != nil {
					rep.Tag.(*lane).meters.write.Begin(t.began)
				}
			}
			return
		}
	}
}

// finished must be called before the core learns of the IO, which may free its op.
func (t *writeTimer) finished(io *core.IO) {
	if io.Request() != t.op {
		return
	}
	if io.Replica != nil {
		l, now := io.Replica.Tag.(*lane), latency.Now()
		written := io.Err == nil && !t.op.Undone && t.op.Err == nil
		l.meters.write.End(t.began, now, written)
		if written {
			l.diskMeters.write.Add(t.began, now)
		}
	}
	if t.left--; t.left == 0 {
		t.op = nil
	}
}

// timeSync records a sync that has just ended.
func (l *lane) timeSync(began latency.Instant, synced bool) {
	now := latency.Now()
	l.meters.flush.End(began, now, synced)
	if synced {
		l.diskMeters.flush.Add(began, now)
	}
}

// Latencies is how long replicas take to answer this server's primaries.
type Latencies struct {
	// ByDisk covers all volumes since the Manager was created.
	ByDisk map[block.DiskID]latency.Figures
	// ByVolume has the replicas that were written or synced in the last few seconds.
	ByVolume map[block.VolumeID]map[block.DiskID]latency.Figures
}

// Latencies may be called at any time.
func (m *Manager) Latencies() Latencies {
	all := Latencies{map[block.DiskID]latency.Figures{}, map[block.VolumeID]map[block.DiskID]latency.Figures{}}
	list, now := m.openVolumes(), latency.Now()
	for _, v := range list {
		if replicas := v.latencies(now); replicas != nil {
			all.ByVolume[v.id] = replicas
		}
	}
	m.meters.mu.Lock()
	defer m.meters.mu.Unlock()
	for disk, meters := range m.meters.byDisk {
		all.ByDisk[disk] = meters.read(now)
	}
	return all
}

func (v *volume) latencies(now latency.Instant) (replicas map[block.DiskID]latency.Figures) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, rep := range v.core.Replicas() {
		l, ok := rep.Tag.(*lane)
		if !ok {
			continue
		}
		if f := l.meters.read(now); f.Write.Recent+f.Flush.Recent > 0 {
			if replicas == nil {
				replicas = map[block.DiskID]latency.Figures{}
			}
			replicas[rep.Disk] = f
		}
	}
	return replicas
}
