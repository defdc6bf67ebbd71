package replica

import (
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
)

// timing measures a disk: each sync and probe, and the first write after each tick of its prober.
// The other writes pay one atomic load.
type timing struct {
	due                 atomic.Bool
	write, flush, probe latency.Meter
}

// beginWrite returns the time if io is a write that is to be timed, and otherwise 0.
func (t *timing) beginWrite(io *block.IO) latency.Instant {
	if io.Op == block.OpWrite && t.due.Load() && t.due.Swap(false) {
		return t.write.Begin(latency.Now())
	}
	return 0
}

// endWrite takes the result of beginWrite. If nothing was written, the next attempt is timed
// instead, so that the figure does not favour the writes that need not wait.
func (t *timing) endWrite(began latency.Instant, written bool) {
	if began == 0 {
		return
	}
	t.write.End(began, latency.Now(), written)
	if !written {
		t.due.Store(true)
	}
}

func (t *timing) read() latency.Figures {
	now := latency.Now()
	return latency.Figures{Write: t.write.Read(now), Flush: t.flush.Read(now), Probe: t.probe.Read(now)}
}
