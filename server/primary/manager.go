package primary

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Config configures a Manager. Metadata, Replicas, Geometry and Node are required.
type Config struct {
	Metadata Metadata
	Replicas Replicas
	Geometry block.Geometry // the cluster's
	Node     string         // this server's name in grants
	Log      *slog.Logger   // nil disables logging
	Fault    *fault.Set     // nil disables fault injection
	// OpenBackup returns the backup of a live restore, which works until ctx ends. It must not block.
	OpenBackup func(ctx context.Context, id block.VolumeID) Backup
}

// Replicas finds replicas on the disks that this server can reach, and knows how snapshots are related.
type Replicas interface {
	// Replica returns the volume's replica on a disk, without creating it. ErrUnavailable means that
	// the disk is absent or unusable at the moment.
	Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error)
	// CheckUnwritten returns ErrPrecondition if a disk that is not among replicas holds written data
	// of the volume, which no Seal would find. It returns ErrCorrupt if such an image is
	// unreadable.
	CheckUnwritten(ctx context.Context, id block.VolumeID, replicas []core.ReplicaRecord) error
	// NewHold orders the copies of snapshots to a disk. The Hold calls wake, from another goroutine,
	// when its answer may have changed.
	NewHold(snapshot block.VolumeID, to block.DiskID, wake func()) core.Hold
	repair.Lineage
}

// Manager opens volumes for clients and closes them when they are idle. It satisfies
// nbd.Exports. Safe for concurrent use.
type Manager struct {
	cfg        Config
	log        *slog.Logger
	ctx        context.Context // cancelled by Close to end background work
	cancel     context.CancelFunc
	wg         sync.WaitGroup  // the manager's own goroutines
	events     chan core.Event // queue for the reporter; events that overflow are only logged
	checks     chan struct{}   // limits how many maps of closed volumes are read at once
	migrations chan struct{}   // limits concurrent migrations
	rebuilds   chan struct{}   // likewise, for extent groups that lack a replica

	snapshotRebuilds chan struct{} // like rebuilds, for snapshots

	lookups, grants, queries, commands callQueue
	waking                             *workQueue
	pacer                              pacer
	meters                             perDisk[*replicaMeters]
	witness                            *witness

	brokenInvariant func(error) // set by tests; see Core.CheckInvariants

	// pairs maps a diskPair to a chan struct{} that limits its concurrent repair steps, so that a
	// hung disk blocks only its own repairs.
	pairs     sync.Map
	mu        sync.Mutex
	closed    bool
	volumes   map[block.VolumeID]*opening
	seals     map[block.DiskID]*workQueue
	dormant   map[block.VolumeID]dormancy
	toRecheck []block.VolumeID
	toCheck   map[block.VolumeID]*workCheck // closed volumes that may have pending work
}

// workCheck tracks the check of a closed volume for pending work.
type workCheck struct {
	busy  bool // a check is running
	again bool // the volume changed during the check
}

// opening is a volume that is open or being opened.
type opening struct {
	ready      chan struct{} // closed when v or err is set
	v          *volume
	err        error
	changed    bool          // Changed was called before it was ready
	handedOver chan struct{} // closed when its handover ends; nil if none is running
}

const (
	maxChecks      = 8
	maxMigrations  = 8
	maxRepairSteps = 8
	eventsKept     = 256
	openTimeout    = 30 * time.Second
)

// New returns a manager with no open volumes. The caller must Close it.
func New(cfg Config) (*Manager, error) {
	if err := cfg.Geometry.Validate(); err != nil {
		return nil, err
	}
	m := &Manager{
		cfg: cfg, log: cfg.Log, witness: newWitness(cfg.Metadata),
		events: make(chan core.Event, eventsKept), checks: make(chan struct{}, maxChecks),
		migrations: make(chan struct{}, maxMigrations), rebuilds: make(chan struct{}, maxMigrations), snapshotRebuilds: make(chan struct{}, maxMigrations),
		volumes: make(map[block.VolumeID]*opening), toCheck: make(map[block.VolumeID]*workCheck),
		lookups: make(callQueue, maxLookups), grants: make(callQueue, maxGrants),
		queries: make(callQueue, maxQueries), commands: make(callQueue, maxCommands),
		waking: newWorkQueue(maxWaking, wakeStallTicks),
		seals:  make(map[block.DiskID]*workQueue), dormant: make(map[block.VolumeID]dormancy),
	}
	if m.log == nil {
		m.log = slog.New(slog.DiscardHandler)
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.wg.Go(func() { wait.Every(m.ctx, core.TickEvery, m.tick) })
	m.wg.Go(m.runReporter)
	m.wg.Go(func() { m.witness.run(m.ctx) })
	return m, nil
}

// retire removes a volume whose core has ended, and closes it.
func (m *Manager) retire(v *volume, reason error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if o := m.volumes[v.id]; o != nil && o.v == v && !m.closed {
		delete(m.volumes, v.id)
		if errors.Is(reason, core.ErrIdle) {
			m.dormant[v.id] = closedIdle
		}
		m.log.Info("volume retired", "volume_id", v.id, "err", reason)
		m.wg.Go(func() {
			// Ticks no longer time out replicas. This timeout closes hung links instead, which
			// releases the clients.
			ctx, cancel := context.WithTimeout(m.ctx, core.LateTicks*core.TickEvery)
			defer cancel()
			if err := v.close(ctx); err != nil {
				m.log.Warn("volume did not close cleanly", "volume_id", v.id, "err", err)
			}
		})
		m.check(v.id) // pending work may require reopening it
	}
}

// Changed reports a change to a volume's metadata, such as an attachment, a resize or its deletion.
// An open volume rereads its map. A closed volume is opened if it is granted to this node and has
// pending work. Either costs a read of the metadata. Call Changed at startup and for every watch
// event, at least for the volumes that are granted to this node or that the manager Tracks. It does
// not block.
func (m *Manager) Changed(id block.VolumeID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	if o := m.volumes[id]; o != nil {
		if o.v == nil {
			o.changed = true
			return
		}
		v := o.v
		m.wg.Go(func() { v.event((*core.Core).Changed) })
		return
	}
	m.check(id)
}

// Tracks reports whether a volume is open, is being opened, or was closed as idle. The manager must
// then hear of its changes even if it was deleted or granted to another node.
func (m *Manager) Tracks(id block.VolumeID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.volumes[id] != nil || m.dormant[id] != 0
}

// check starts a goroutine that checks a closed volume for pending work; mu is held. The ticker
// retries failed checks.
func (m *Manager) check(id block.VolumeID) {
	l := m.toCheck[id]
	if l == nil {
		l = new(workCheck)
		m.toCheck[id] = l
	}
	if l.busy {
		l.again = true
		return
	}
	l.busy, l.again = true, false
	m.wg.Go(func() {
		m.checks <- struct{}{}
		defer func() { <-m.checks }()
		err := m.openIfNeeded(id)
		m.mu.Lock()
		defer m.mu.Unlock()
		if l.busy = false; err == nil && !l.again {
			delete(m.toCheck, id)
		}
	})
}

// openIfNeeded opens a volume that is granted to this node if it has work for its primary.
func (m *Manager) openIfNeeded(id block.VolumeID) error {
	ctx, cancel := context.WithTimeout(m.ctx, metadataTimeout)
	defer cancel()
	mp, err := m.cfg.Metadata.ReadMap(ctx, id)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	ours := err == nil && mp.Node == m.cfg.Node
	if due := m.recheckDue(id, ours); !ours || !due && !mp.Waits() {
		return nil
	}
	_, err = m.openWith(ctx, mp)
	return err
}

// SpaceChanged reports that a disk may have free space again. It does not block.
func (m *Manager) SpaceChanged() { m.broadcast((*core.Core).SpaceChanged) }

// DiskChanged reports that a disk failed or was opened. It does not block.
func (m *Manager) DiskChanged(disk block.DiskID) {
	m.broadcast(func(c *core.Core) { c.DiskChanged(disk) })
}

// broadcast delivers an event to every open volume. It uses a new goroutine, because the event may
// start I/O.
func (m *Manager) broadcast(f func(*core.Core)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	list := m.list()
	m.wg.Go(func() {
		for _, v := range list {
			v.event(f)
		}
	})
}

// list returns all open volumes in order of id; mu is held.
func (m *Manager) list() []*volume {
	var list []*volume
	for _, o := range m.volumes {
		if o.v != nil {
			list = append(list, o.v)
		}
	}
	slices.SortFunc(list, func(a, b *volume) int { return a.id.Compare(b.id.UUID) })
	return list
}

// openVolumes is list for a caller that does not hold mu.
func (m *Manager) openVolumes() []*volume {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.list()
}

// Status returns the status of all open volumes in order of id.
func (m *Manager) Status() []core.VolumeStatus {
	list := m.openVolumes()
	all := make([]core.VolumeStatus, 0, len(list))
	for _, v := range list {
		all = append(all, v.ask((*core.Core).Status))
	}
	return all
}

// Close rejects new sessions, closes open ones, waits for requests in flight, syncs every replica
// and waits for all goroutines. It returns an error if ctx ends first.
func (m *Manager) Close(ctx context.Context) error {
	m.mu.Lock()
	m.closed = true
	list := m.list()
	m.mu.Unlock()
	errs := make([]error, len(list)+1)
	var wg sync.WaitGroup
	for i, v := range list {
		wg.Go(func() { errs[i] = v.close(ctx) })
	}
	wg.Wait()
	m.cancel()
	if !wait.For(ctx, m.wg.Wait) {
		errs[len(list)] = fmt.Errorf("%w: timed out waiting for the primary's background work", block.ErrUnavailable)
	}
	return errors.Join(errs...)
}

func (m *Manager) tick() {
	m.mu.Lock()
	list := m.list()
	m.waking.tick()
	for _, q := range m.seals {
		q.tick()
	}
	if !m.closed {
		m.recheckNext()
		for id, l := range m.toCheck {
			if !l.busy {
				m.check(id)
			}
		}
	}
	m.mu.Unlock()
	for _, v := range list {
		v.tick(clock.Boot())
	}
}

// report logs an event and queues it for the cluster's event history. The events for marking a replica
// out and in are only logged, because their commands already add them to the history. So is a replica's
// failure, which the history shows by its consequence.
func (m *Manager) report(e core.Event) {
	m.log.Info(e.Message, "event", e.Type, "volume_id", e.Volume, "disk_id", e.Disk)
	if e.Type == core.EventMemberLeft || e.Type == core.EventMemberJoined || e.Type == core.EventReplicaUnreachable {
		return
	}
	select {
	case m.events <- e:
	default:
	}
}

func (m *Manager) runReporter() {
	for {
		select {
		case <-m.ctx.Done():
			return
		case e := <-m.events:
			ctx, cancel := context.WithTimeout(m.ctx, metadataTimeout)
			if err := m.cfg.Metadata.ReportEvent(ctx, e); err != nil {
				m.log.Debug("event not reported", "event", e.Type, "volume_id", e.Volume, "err", err)
			}
			cancel()
		}
	}
}
