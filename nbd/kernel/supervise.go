package kernel

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// supervisor reconnects or removes one volume's devices, and exits when no work is left.
type supervisor struct {
	w         *watch
	id        block.VolumeID
	inquiries map[string]*inquiry // by device backend
	indexes   []int               // the volume's device indexes in the last pass

	// The last pass yielded. The next must not, or frequent calls would starve reconnects.
	yielded bool

	logged   string // the last error logged
	loggedAt time.Time
}

// inquiry returns a device's metadata query. Each device has its own, because the answer to a query
// sent before the device was created does not apply to it.
func (k *supervisor) inquiry(d found) *inquiry {
	q := k.inquiries[d.Backend]
	if q == nil {
		q = newInquiry(k.w.m, k.id)
		k.inquiries[d.Backend] = q
	}
	return q
}

func (k *supervisor) run(ctx context.Context) {
	for delays := retryDelays(); ctx.Err() == nil; {
		err := k.turn(ctx)
		if err == nil {
			return
		}
		k.logError(ctx, err)
		wait.Sleep(ctx, delays.NextBackOff())
	}
}

// logError reports an error when it changes, and periodically while it persists.
func (k *supervisor) logError(ctx context.Context, err error) {
	quiet := logOther
	if err.Error() == k.logged {
		quiet = logAgain
	}
	if ctx.Err() != nil || errors.Is(err, context.Canceled) || k.logged != "" && time.Since(k.loggedAt) < quiet {
		return
	}
	k.logged, k.loggedAt = err.Error(), time.Now()
	k.w.m.cfg.Log.Warn("device is waiting; retrying", "volume_id", k.id, "err", err)
}

// turn makes one pass over the volume's devices. It returns nil if no work is left.
func (k *supervisor) turn(ctx context.Context) error {
	turn, leave, err := k.w.m.lanes.enter(ctx, k.id, !k.yielded)
	if err != nil {
		return err
	}
	defer leave()
	defer func() { k.yielded = turn.Err() != nil && ctx.Err() == nil }()
	return k.work(turn)
}

func (k *supervisor) work(ctx context.Context) error {
	m := k.w.m
	all, err := m.find(ctx, k.id)
	if err != nil {
		return err
	}
	k.indexes = k.indexes[:0]
	var errs []error
	for _, d := range all {
		k.indexes = append(k.indexes, d.Index)
		err := k.supervise(ctx, d)
		m.conditions.with(d.Backend, func(c *memory) {
			c.upToDate, c.trouble = err == nil, ""
			if err != nil {
				c.trouble = err.Error()
			}
		})
		errs = append(errs, err)
	}
	return errors.Join(append(errs, m.forgetGone(k.id))...)
}

// supervise handles one device.
func (k *supervisor) supervise(ctx context.Context, d found) error {
	m, r := k.w.m, d.rec
	switch {
	case d.zombie, r.Refused != "":
		return k.disconnectFailed(ctx, d)
	case d.lost:
		return k.claim(ctx, d)
	case r.Phase == phaseConnecting:
		return m.adopt(ctx, d)
	case r.Phase == phaseEnding:
		return k.finish(ctx, d)
	}
	if r.keysExhausted(m.sockets(r)) {
		m.cfg.Log.Info("a device's TLS keys have reached their limit; closing its connections", "volume_id", k.id, "device", r.path())
		if err := m.endSockets(ctx, r); err != nil {
			return err
		}
	}
	if err := k.checkMetadata(ctx, d, m.alive(r)); err != nil || d.rec.Refused != "" {
		return err
	}
	switch {
	case !m.alive(r):
		return k.reconnect(ctx, d)
	case m.needsOtherTimeouts(r) || r.Phase == phaseMoving || m.lacksTimer(r):
		return m.restoreTimeout(ctx, r)
	case r.Slow && !m.cfg.Kernel.LacksTimer(r.Index): // an earlier SetTimer has waited for the queue
		return m.restoreTimeout(ctx, r)
	}
	return nil
}

// reconnect tries once to give a device new sockets.
func (k *supervisor) reconnect(ctx context.Context, d found) error {
	m, r := k.w.m, d.rec
	if err := m.recallRequests(ctx, r); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	silent := m.conditions.silent(r)
	a, err := k.inquiry(d).getBriefly(ctx)
	if reason := r.verdict(a, err); reason != "" {
		return k.refuse(ctx, d, reason)
	}
	if err == nil {
		r.learn(a)
	} else if silent {
		// The metadata query may be stuck on the same server, so try that server last.
		r.tryLast(r.Server)
	}
	attempt, cancel := ctx, context.CancelFunc(func() {})
	if m.mayRecall(r) && m.cfg.Kernel.InFlight(r.Index) > maxLate {
		attempt, cancel = context.WithTimeout(ctx, recallAfter) // a live server can delay a session without limit
	}
	defer cancel()
	if err := m.repair(attempt, r, false); err != nil {
		return k.handleFailure(ctx, d, err)
	}
	return nil
}

// disconnectFailed disconnects a permanently failed device. It does not wait for a zombie's last
// close.
func (k *supervisor) disconnectFailed(ctx context.Context, d found) error {
	if !d.zombie {
		return k.refuse(ctx, d, d.rec.Refused)
	}
	k.scheduleCheck(d)
	if d.lost || d.rec.Phase == phaseEnding {
		return nil
	}
	d.rec.Phase, d.rec.Refused = phaseEnding, endedReason
	k.w.m.write(d.rec)
	return nil
}

// finish completes an interrupted detach if the device is provably still unused. Otherwise the
// device is kept, and the caller must detach again.
func (k *supervisor) finish(ctx context.Context, d found) error {
	m := k.w.m
	release, used := m.claim(ctx, d.rec)
	if used == nil {
		return m.endClaimed(ctx, d.rec, release)
	}
	if err := m.adopt(ctx, d); err != nil {
		return err
	}
	m.cfg.Log.Warn("cannot finish an interrupted detach", "volume_id", k.id, "device", d.rec.path(), "err", used)
	return nil
}

// claim recreates a device's missing record if the metadata service knows its attachment. Otherwise
// the device may belong to another Gabion installation and is left alone.
func (k *supervisor) claim(ctx context.Context, d found) error {
	a, err := k.inquiry(d).get(ctx, inquiryTimeout)
	if errors.Is(err, block.ErrNotFound) {
		k.scheduleCheck(d)
		k.w.m.cfg.Log.Warn("ignoring a device: it has no state file, and the metadata service does not know its attachment",
			"volume_id", k.id, "device", d.rec.path(), "remedy", "`gabion detach --give-up "+d.rec.path()+"` removes it")
		return nil
	}
	if err != nil {
		return err
	}
	if reason := d.rec.verdict(a, nil); reason != "" {
		return k.refuse(ctx, d, reason)
	}
	d.rec.learn(a)
	if err := k.w.m.adopt(ctx, d); err != nil {
		return err
	}
	return k.w.m.repair(ctx, d.rec, false)
}

// checkMetadata runs a device's metadata check if it is due. alive means that its sockets are
// alive.
func (k *supervisor) checkMetadata(ctx context.Context, d found, alive bool) error {
	m, due := k.w.m, false
	m.conditions.with(d.Backend, func(c *memory) { due = !time.Now().Before(c.nextCheck) })
	if !due || !alive || m.conditions.stopping.Load() {
		return nil
	}
	select {
	case k.w.checks <- struct{}{}:
		defer func() { <-k.w.checks }()
	case <-ctx.Done():
		return ctx.Err()
	}
	k.scheduleCheck(d) // first, so that a change during the query causes another check
	a, err := k.inquiry(d).get(ctx, inquiryTimeout)
	if reason := d.rec.verdict(a, err); reason != "" {
		return k.refuse(ctx, d, reason)
	}
	if errors.Is(err, block.ErrPrecondition) {
		m.cfg.Log.Warn("ignoring the metadata service's answer about a device", "volume_id", k.id, "device", d.rec.path(), "err", err)
	}
	if err != nil || len(a.Addresses) == 0 { // the device works: nothing to do about it
		return nil
	}
	m.conditions.told(d.rec, a, nil)
	if !d.rec.knows(a) {
		d.rec.learn(a)
		m.write(d.rec)
	}
	elsewhere := a.Addresses[0] != d.rec.Server && d.rec.Server != ""
	return m.replaceSockets(ctx, d.rec, elsewhere)
}

func (k *supervisor) scheduleCheck(d found) {
	k.w.m.conditions.with(d.Backend, func(c *memory) { c.nextCheck = time.Now().Add(checkEvery*2/3 + rand.N(checkEvery*2/3)) })
}

// handleFailure interprets a failed reconnect. Only the metadata service can make a failure
// permanent; without its answer the device waits.
func (k *supervisor) handleFailure(ctx context.Context, d found, failure error) error {
	if exists, err := k.w.m.exists(d.rec); err != nil || !exists {
		return err // nil: it is gone
	}
	if errors.Is(failure, errEnded) {
		d.zombie = true
		return k.disconnectFailed(ctx, d)
	}
	k.inquiry(d).delays.Reset() // the primary may change at any moment
	ask := k.inquiry(d).getBriefly
	if errors.Is(failure, errNoAccess) || d.rec.Token == "" {
		// Only the metadata service can resolve this, so wait for its answer.
		ask = func(ctx context.Context) (Attachment, error) { return k.inquiry(d).get(ctx, inquiryTimeout) }
	}
	a, err := ask(ctx)
	if reason := d.rec.verdict(a, err); reason != "" {
		return k.refuse(ctx, d, reason)
	}
	if errors.Is(err, errAsked) {
		return failure
	}
	if err != nil {
		return fmt.Errorf("%w; %w", failure, err)
	}
	d.rec.learn(a)
	k.w.m.write(d.rec)
	return failure
}

func (k *supervisor) refuse(ctx context.Context, d found, reason string) error {
	err := k.w.m.fail(ctx, d, reason)
	if errors.Is(err, block.ErrInUse) { // expected: the device is now a zombie
		return nil
	}
	return err
}
