package kernel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v7"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

// Config configures a Manager.
type Config struct {
	// The state directory, created if absent. Use a host tmpfs, such as /run/gabion/nbd.
	State    string
	Kernel   Kernel
	Dialer   Dialer
	Metadata Metadata
	Log      *slog.Logger
	Faults   *fault.Set // may be nil
	// TLS secures the devices' connections. Nil means that new devices are plain. ClientTLS must not
	// wait for the network.
	TLS socket.PlainNBDPolicy
	// DeadTimeout is how long the requests of a new device wait without a server; 0 means a day.
	// Existing devices keep theirs.
	DeadTimeout time.Duration
}

const (
	minDeadTimeout     = 3 * time.Second
	defaultDeadTimeout = 24 * time.Hour

	attachTimeout = 10 * time.Second // how long to start new tries if no server accepts the session
	closeTimeout  = 5 * time.Second
)

// Manager creates, maintains and removes the devices of this node's volumes. The kernel's state is
// authoritative; the state directory only speeds it up and lets it work without the metadata
// service. Several processes may share the directory, and their operations on a volume are
// serialized. It is safe for concurrent use.
type Manager struct {
	cfg         Config
	state       state
	calls       *calls
	lanes       *lanes
	conditions  conditions
	deadSockets *deadSockets
	servers     *alive.Servers
	informed    atomic.Bool // the metadata service has answered this process

	life    context.Context // ends with Close
	cancel  context.CancelFunc
	running wait.Group

	mu       sync.Mutex
	reserved map[int]bool // indexes that a call is trying
	blank    map[int]bool // indexes whose devices were made here, and not connected
}

// New returns a manager, creating only its state directory. The caller must close it.
func New(cfg Config) (*Manager, error) {
	if cfg.DeadTimeout = cmp.Or(cfg.DeadTimeout, defaultDeadTimeout); cfg.DeadTimeout < minDeadTimeout {
		return nil, fmt.Errorf("%w: an outage limit of %v: it must be at least %v", block.ErrInvalid, cfg.DeadTimeout, minDeadTimeout)
	}
	if err := os.MkdirAll(cfg.State, 0o700); err != nil {
		return nil, fmt.Errorf("%w: the state directory: %w", block.ErrPrecondition, err)
	}
	m := &Manager{
		cfg: cfg, state: state{cfg.State}, calls: &calls{turn: make(chan struct{}, 1)},
		lanes:       &lanes{dir: cfg.State, of: make(map[block.VolumeID]*lane)},
		conditions:  conditions{of: make(map[string]*memory)},
		deadSockets: newDeadSockets(),
		reserved:    make(map[int]bool), blank: make(map[int]bool),
	}
	m.life, m.cancel = context.WithCancel(context.Background())
	m.servers = alive.New(m.life, cfg.Dialer.Reach)
	return m, nil
}

// Close waits for driver calls and background work, but only briefly for a hanging driver. Devices
// remain. An operation that has outlasted its caller may still run, but no other may start.
func (m *Manager) Close() error {
	m.cancel()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	if !m.calls.running.Wait(ctx) || !m.running.Wait(ctx) || !m.servers.Wait(ctx) {
		return fmt.Errorf("%w: a call into the nbd driver has not returned", block.ErrUnavailable)
	}
	return nil
}

// Attach returns the volume's device, creating it if needed. The device belongs to this node's
// attachment and its current cache epoch, is connected, and has completed a request. With readOnly
// the kernel rejects writes, even if the attachment allows them. After an error, a retry finds all
// leftovers.
//
// Devices of other attachments and older epochs are failed first, even if in use. If a device of
// another attachment is still mounted, Attach returns ErrPrecondition: its writers must be gone
// before the volume is used again.
func (m *Manager) Attach(ctx context.Context, id block.VolumeID, readOnly bool) (Device, error) {
	ctx, leave, err := m.lanes.enter(ctx, id, false)
	if err != nil {
		return Device{}, err
	}
	defer leave()
	a, err := m.attachment(ctx, id)
	if err != nil {
		return Device{}, fmt.Errorf("attaching volume %s: %w", id, err)
	}
	r, err := m.attach(ctx, Identity{id, a.ID, a.Epoch}, a, readOnly)
	if errors.Is(err, errOutdated) {
		// After a power cut, this very connection opens the volume, and so raises its epoch.
		if now, askErr := m.attachment(ctx, id); askErr == nil && now.ID == a.ID && now.Epoch > a.Epoch {
			a = now
			r, err = m.attach(ctx, Identity{id, a.ID, a.Epoch}, a, readOnly)
		}
	}
	if err != nil {
		return Device{}, fmt.Errorf("attaching volume %s: %w", id, err)
	}
	return m.device(r.Index)
}

func (m *Manager) attach(ctx context.Context, i Identity, a Attachment, readOnly bool) (*record, error) {
	all, err := m.find(ctx, i.Volume)
	if err != nil {
		return nil, err
	}
	var mine *found
	for _, d := range all {
		switch {
		case d.rec.Attachment == i.Attachment && d.rec.Epoch > i.Epoch:
			return nil, fmt.Errorf("%w: the metadata service's answer is outdated: %s already has cache epoch %d", block.ErrUnavailable, d.rec.path(), d.rec.Epoch)
		case d.rec.Identity != i || d.rec.Refused != "" && !d.zombie:
			if err := m.supersede(ctx, d, a); err != nil {
				return nil, err
			}
		case !d.zombie:
			mine = &d
		}
	}
	if mine == nil {
		return m.attachNew(ctx, i, a, readOnly)
	}
	if mine.ReadOnly != (readOnly || a.ReadOnly) {
		return nil, fmt.Errorf("%w: %s is already attached with read-only set to %v", block.ErrExists, mine.rec.path(), mine.ReadOnly)
	}
	mine.rec.learn(a)
	if mine.lost || mine.rec.Phase == phaseConnecting || mine.rec.Phase == phaseEnding {
		if err := m.adopt(ctx, *mine); err != nil {
			return nil, err
		}
	}
	return mine.rec, retry(ctx, func() error { return m.repair(ctx, mine.rec, true) })
}

// supersede fails a device that a newer attachment or cache epoch has replaced.
func (m *Manager) supersede(ctx context.Context, d found, a Attachment) error {
	err := m.fail(ctx, d, cmp.Or(d.rec.Refused, d.rec.verdict(a, nil)))
	if err == nil || d.rec.Attachment == a.ID && errors.Is(err, block.ErrInUse) {
		return nil
	}
	u, usersErr := m.cfg.Kernel.Users(d.Index)
	if usersErr != nil {
		return usersErr
	}
	if len(u.Mounts) > 0 {
		return fmt.Errorf("%w: %s of an earlier attachment is still mounted at %s: unmount it first", block.ErrPrecondition, d.rec.path(), u.Mounts[0])
	}
	if errors.Is(err, block.ErrInUse) { // a zombie cannot reach a server any more
		return nil
	}
	return err
}

func (m *Manager) attachNew(ctx context.Context, i Identity, a Attachment, readOnly bool) (*record, error) {
	if err := block.ValidateSize(a.Size); err != nil {
		return nil, err
	}
	r := m.newRecord(i)
	r.Phase = phaseConnecting
	r.Size, r.BlockSize = a.Size, cmp.Or(a.BlockSize, block.SizeQuantum)
	r.learn(a)
	if old, err := m.state.load(i); err == nil && old != nil {
		r.Session = old.Session
	}
	return r, retry(ctx, func() error {
		if r.Phase == phaseConnecting { // otherwise it exists and is repaired
			if err := m.connect(ctx, r, readOnly); err != nil {
				r.Phase = phaseConnecting
				return m.reconsider(ctx, r, err)
			}
		}
		return m.repair(ctx, r, true)
	})
}

// errOutdated ends the retries of an attach. A new call starts from the current attachment.
var errOutdated = fmt.Errorf("%w: the attachment has changed", block.ErrUnavailable)

// reconsider asks the metadata service again when a server denies or contradicts the attachment, or
// is no longer the primary.
func (m *Manager) reconsider(ctx context.Context, r *record, failure error) error {
	if errors.Is(failure, errNoAccess) {
		ctx, cancel := context.WithTimeout(ctx, inquiryBriefWait)
		defer cancel()
		if reason := r.verdict(m.attachment(ctx, r.Volume)); reason != "" {
			return fmt.Errorf("%w: %s", errOutdated, reason)
		}
	}
	if errors.Is(failure, block.ErrCorrupt) || errors.Is(failure, alive.ErrReplaced) {
		a, err := m.attachment(ctx, r.Volume)
		if err == nil && r.verdict(a, nil) == "" && block.ValidateSize(a.Size) == nil {
			r.Size = a.Size
			r.learn(a)
		}
	}
	return failure
}

// repair ensures that an existing device has live sockets. If ask is set it waits for the reply to a
// request. Otherwise it only checks that new sockets do not fail at their first requests.
func (m *Manager) repair(ctx context.Context, r *record, ask bool) error {
	moves := !m.alive(r)
	var err error
	if moves {
		err = m.move(ctx, r)
	} else if r.Phase == phaseMoving || m.lacksTimer(r) { // an operation was interrupted
		err = m.restoreTimeout(ctx, r)
	}
	switch {
	case err != nil || !ask && !moves:
		return err
	case ask:
		return m.answers(ctx, r)
	case r.ShortTimeout: // a blocked device may have no request that can end, so only this paces its reconnects
		wait.Sleep(ctx, backoffLast)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, r.Timeout+oneSocketTime)
	defer cancel()
	if err := m.answers(ctx, r); !errors.Is(err, errUnanswered) {
		return err
	}
	return nil
}

// retry repeats a step for attachTimeout, while its error is transient. It does not interrupt a
// step, which ends by itself if its server is dead. An attempt that ctx interrupts may show no cause,
// so the previous error is reported with it.
func retry(ctx context.Context, step func() error) error {
	var previous error
	for delays, began := retryDelays(), time.Now(); ; {
		err := step()
		transient := errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrCorrupt)
		switch {
		case err == nil, errors.Is(err, errOutdated):
			return err
		case ctx.Err() != nil && previous != nil:
			return fmt.Errorf("%w; previous attempt: %v", err, previous)
		case !transient || time.Since(began) >= attachTimeout || !wait.Sleep(ctx, delays.NextBackOff()):
			return err
		}
		previous = err
	}
}

const (
	backoffFirst = 50 * time.Millisecond
	backoffLast  = 500 * time.Millisecond
)

// retryDelays returns the delays between attempts at a device operation.
func retryDelays() *backoff.ExponentialBackOff {
	return &backoff.ExponentialBackOff{InitialInterval: backoffFirst, Multiplier: 1.5, MaxInterval: backoffLast}
}

// device returns the current state of the Gabion device at index.
func (m *Manager) device(index int) (Device, error) {
	n, err := m.cfg.Kernel.Node(index)
	if err != nil {
		return Device{}, err
	}
	i, ours := ParseBackend(n.Backend)
	if !ours || !n.Configured {
		return Device{}, fmt.Errorf("%w: %s is not a Gabion device", block.ErrNotFound, devicePath(index))
	}
	r, err := m.state.load(i)
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return Device{}, err
	}
	return Device{
		Identity: i, Index: n.Index, Path: devicePath(n.Index), Major: n.Major, Minor: n.Minor,
		Size: n.Size, ReadOnly: n.ReadOnly, Condition: m.condition(n, r),
	}, nil
}

// Devices lists all Gabion devices on this machine, by index.
func (m *Manager) Devices() ([]Device, error) {
	return m.devices(func(Identity) bool { return true })
}

// devices lists the devices whose identity satisfies wanted.
func (m *Manager) devices(wanted func(Identity) bool) ([]Device, error) {
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return nil, err
	}
	var all []Device
	for _, p := range places {
		if i, ours := ParseBackend(p.Backend); !ours || !wanted(i) {
			continue
		}
		d, err := m.device(p.Index)
		if errors.Is(err, block.ErrNotFound) || err == nil && !wanted(d.Identity) {
			// The device has disappeared, and its index may have been reused.
			continue
		}
		if err != nil {
			return nil, err
		}
		all = append(all, d)
	}
	return all, nil
}

// Find returns the volume's device, preferring a usable one, or ErrNotFound. It contacts no server
// and reads the devices from sysfs.
func (m *Manager) Find(id block.VolumeID) (Device, error) {
	all, err := m.devices(func(i Identity) bool { return i.Volume == id })
	if err != nil {
		return Device{}, err
	}
	if len(all) == 0 {
		return Device{}, fmt.Errorf("%w: volume %s has no device on this node", block.ErrNotFound, id)
	}
	return slices.MinFunc(all, usableFirst), nil
}

func usableFirst(a, b Device) int {
	return cmp.Or(cmp.Compare(a.Condition.Health, b.Condition.Health), cmp.Compare(b.Epoch, a.Epoch))
}

// Detach disconnects the volume's devices, if any, and waits until the kernel has removed them. It
// needs neither the metadata service nor a server. ErrInUse: a device is mounted in any namespace,
// held or open, and is either unchanged or a zombie. A permanently failed or superseded device is
// an error only if it is mounted here.
func (m *Manager) Detach(ctx context.Context, id block.VolumeID) error {
	return m.endAll(ctx, id, m.end)
}

// Fail disconnects the volume's devices even if they are in use: every request gets EIO and
// unflushed data is lost. It is the operator's last resort. ErrInUse: a device remains as a zombie
// until its last close.
func (m *Manager) Fail(ctx context.Context, id block.VolumeID, reason string) error {
	return m.endAll(ctx, id, func(ctx context.Context, d found) error { return m.fail(ctx, d, reason) })
}

// endAll calls end for each of the volume's devices, and removes the records of those that are
// gone.
func (m *Manager) endAll(ctx context.Context, id block.VolumeID, end func(context.Context, found) error) error {
	ctx, leave, err := m.lanes.enter(ctx, id, false)
	if err != nil {
		return err
	}
	defer leave()
	all, err := m.find(ctx, id)
	if err != nil {
		return fmt.Errorf("detaching volume %s: %w", id, err)
	}
	var errs []error
	for _, d := range all {
		if err := end(ctx, d); err != nil {
			errs = append(errs, fmt.Errorf("detaching volume %s: %w", id, err))
		}
	}
	return errors.Join(append(errs, m.forgetGone(id))...)
}

// forgetGone removes records that have no device. The caller holds the volume's lock and has called
// find.
func (m *Manager) forgetGone(id block.VolumeID) error {
	kept, err := m.state.list(id.String())
	if err != nil || len(kept) == 0 {
		return err
	}
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return err
	}
	for _, i := range kept {
		exists := slices.ContainsFunc(places, func(p Place) bool { return p.Configured && p.Backend == i.Backend() })
		if exists {
			continue
		}
		if r, err := m.state.load(i); err == nil && r != nil && r.Phase == phaseConnecting {
			m.begun(r.Index)
		}
		if err := m.state.remove(i); err != nil {
			return err
		}
	}
	return nil
}

// Resize grows the volume's device to the size that is being served, which must be at least size
// bytes; 0 accepts any size. It never shrinks a device. ErrUnavailable means that the volume has
// not reached that size yet or its server is too slow, and the device is unchanged.
// ErrPrecondition means that the device has failed, so a retry cannot help.
func (m *Manager) Resize(ctx context.Context, id block.VolumeID, size int64) (Device, error) {
	now, err := m.Find(id)
	if err != nil || size > 0 && now.Size >= size {
		return now, err
	}
	if now.Condition.Health == Refused || now.Condition.Health == Zombie {
		return Device{}, fmt.Errorf("%w: %s of volume %s has failed and cannot grow: %s", block.ErrPrecondition, now.Path, id, now.Condition.Reason)
	}
	if now.Condition.Health != Connected { // do not interrupt a reconnect
		return Device{}, fmt.Errorf("%w: resizing %s of volume %s: %s", block.ErrUnavailable, now.Path, id, now.Condition.Reason)
	}
	ctx, leave, err := m.lanes.enter(ctx, id, false)
	if err != nil {
		return Device{}, err
	}
	defer leave()
	d, err := m.usable(ctx, id)
	if err != nil {
		return Device{}, fmt.Errorf("resizing volume %s: %w", id, err)
	}
	if size == 0 || d.Size < size {
		if err := m.grow(ctx, d, size); err != nil {
			return Device{}, fmt.Errorf("resizing volume %s: %w", id, err)
		}
	}
	return m.device(d.Index)
}

// usable returns the volume's device that is neither a zombie nor permanently failed.
func (m *Manager) usable(ctx context.Context, id block.VolumeID) (found, error) {
	all, err := m.find(ctx, id)
	if err != nil {
		return found{}, err
	}
	for _, d := range all {
		if !d.zombie && d.rec.Refused == "" {
			return d, nil
		}
	}
	return found{}, fmt.Errorf("%w: no device on this node", block.ErrNotFound)
}

func (m *Manager) grow(ctx context.Context, d found, size int64) error {
	r := d.rec
	if !m.alive(r) { // the metadata query could hang on the same server
		return fmt.Errorf("%w: %s is not connected to a server", block.ErrUnavailable, r.path())
	}
	if err := m.keepsUp(ctx, r); err != nil {
		return err
	}
	a, err := m.attachment(ctx, r.Volume)
	if err != nil {
		return err
	}
	if reason := r.verdict(a, nil); reason != "" {
		return fmt.Errorf("%w: %s", block.ErrPrecondition, reason)
	}
	if a.Size < size {
		return fmt.Errorf("%w: the server still exports %d bytes, expected %d", block.ErrUnavailable, a.Size, size)
	}
	if err := block.ValidateSize(a.Size); err != nil || a.Size <= d.Size {
		return err
	}
	return m.resize(ctx, r, a.Size)
}
