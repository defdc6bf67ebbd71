package kernel

import (
	"context"

	"github.com/gabion-storage/gabion/internal/base/wait"
)

// discardLimiter is a Kernel that can limit the discards of a device that is in use.
type discardLimiter interface {
	LacksDiscardLimit(index int) bool
	LimitDiscards(index int, backend string) error
}

// restoreDiscardLimit sets the limit on a device that never got it, or lost it in a resize. That may
// freeze the queue, so it takes the precautions of fitQueue, and returns the same errors.
func (m *Manager) restoreDiscardLimit(ctx context.Context, r *record) error {
	limiter, ok := m.cfg.Kernel.(discardLimiter)
	if !ok || !limiter.LacksDiscardLimit(r.Index) {
		return nil
	}
	if m.mayBeParked(ctx, r) {
		m.conditions.checkWithin(r, checkSoon)
		return nil
	}
	if err := m.answers(ctx, r, false, answerTime); err != nil {
		return err
	}
	device, done := *r, make(chan struct{})
	m.running.Go(func() {
		defer close(done)
		if err := limiter.LimitDiscards(device.Index, device.Backend()); err != nil && m.conditions.mayWarn(&device) {
			m.cfg.Log.Warn("cannot limit the size of a device's discards", "volume_id", device.Volume, "device", device.path(), "err", err)
		}
	})
	wait.SleepOr(ctx, queueChangeWait, done)
	return nil
}
