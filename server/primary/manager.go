package primary

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/clock"
	"github.com/gabion-storage/gabion/server/fault"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// Config is what a Manager is made of. Metadata, Replicas, Geometry and Node are required.
type Config struct {
	Metadata Metadata
	Replicas Replicas
	Geometry block.Geometry // the cluster's
	Node     string         // of this server, as grants name it
	Log      *slog.Logger   // nil: silent
	Fault    *fault.Set     // nil: none
}

// Manager opens volumes for clients and closes them when they are idle. It satisfies
// nbd.Exports. Safe for concurrent use.
type Manager struct {
	cfg    Config
	log    *slog.Logger
	ctx    context.Context // ends what Close does not wait for
	cancel context.CancelFunc
	wg     sync.WaitGroup // every goroutine of the manager's own
	events chan Event     // to the reporter; what does not fit is only logged
	checks chan struct{}  // limits how many maps of closed volumes are read at once
	moves  chan struct{}  // limits how many runs are on their way to other disks at once

	lookups, grants, queries, commands callQueue
	waking                             *workQueue

	pairs     sync.Map // of disks: chan struct{}, limits how many of their stretches are compared at once; a disk that hangs keeps its own
	mu        sync.Mutex
	closed    bool
	volumes   map[block.VolumeID]*opening
	seals     map[block.DiskID]*workQueue
	dormant   map[block.VolumeID]dormancy
	toRecheck []block.VolumeID
	unsettled map[block.VolumeID]*look // not open, and to be looked at
}

// look is the question whether a volume that is not open has something to confirm.
type look struct {
	busy  bool // somebody asks
	again bool // it changed meanwhile
}

// opening is a volume that is open, or on its way to being so.
type opening struct {
	ready   chan struct{} // closed when v or err is set
	v       *volume
	err     error
	changed bool          // Changed came before it was ready
	given   chan struct{} // closed when its hand-over is over; nil: none is under way
}

const (
	maxChecks   = 8
	maxMoves    = 2
	maxCompared = 8
	eventsKept  = 256
	openTimeout = 30 * time.Second
)

// New returns a manager without volumes. Close ends it.
func New(cfg Config) (*Manager, error) {
	if err := cfg.Geometry.Validate(); err != nil {
		return nil, err
	}
	m := &Manager{
		cfg: cfg, log: cfg.Log,
		events: make(chan Event, eventsKept), checks: make(chan struct{}, maxChecks), moves: make(chan struct{}, maxMoves),
		volumes: make(map[block.VolumeID]*opening), unsettled: make(map[block.VolumeID]*look),
		lookups: make(callQueue, maxLookups), grants: make(callQueue, maxGrants),
		queries: make(callQueue, maxQueries), commands: make(callQueue, maxCommands),
		waking: newWorkQueue(maxWaking, wakeStallTicks),
		seals:  make(map[block.DiskID]*workQueue), dormant: make(map[block.VolumeID]dormancy),
	}
	if m.log == nil {
		m.log = slog.New(slog.DiscardHandler)
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.wg.Go(m.runTicker)
	m.wg.Go(m.runReporter)
	return m, nil
}

// retire forgets a volume that serves no more and closes it.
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
			// No tick makes a late copy leave any more: what hangs behind a link ends with that, and clients are let go.
			ctx, cancel := context.WithTimeout(m.ctx, core.LateTicks*core.TickEvery)
			defer cancel()
			if err := v.close(ctx); err != nil {
				m.log.Warn("volume closed badly", "volume_id", v.id, "err", err)
			}
		})
		m.check(v.id) // an intent may be left to whoever serves next
	}
}

// Changed says that something about a volume was changed in the metadata (an
// attachment, a wanted size, its deletion). If the volume is open here it reads
// its map again; if it is not, but granted to this node and with something to
// confirm, it is opened. Returns at once. Call it for every volume at start,
// and for every event that the watch brings.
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
		m.wg.Go(func() { v.event((*Core).Changed) })
		return
	}
	m.check(id)
}

// check looks, on its own goroutine, whether a volume that is not open has
// something to confirm; mu is held. What fails is looked at again by the ticker.
func (m *Manager) check(id block.VolumeID) {
	l := m.unsettled[id]
	if l == nil {
		l = new(look)
		m.unsettled[id] = l
	}
	if l.busy {
		l.again = true
		return
	}
	l.busy, l.again = true, false
	m.wg.Go(func() {
		m.checks <- struct{}{}
		defer func() { <-m.checks }()
		err := m.confirm(id)
		m.mu.Lock()
		defer m.mu.Unlock()
		if l.busy = false; err == nil && !l.again {
			delete(m.unsettled, id)
		}
	})
}

// confirm opens a volume of this node if something waits for its primary.
func (m *Manager) confirm(id block.VolumeID) error {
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

// SpaceChanged says that a disk may have room again. Returns at once.
func (m *Manager) SpaceChanged() { m.all((*Core).SpaceChanged) }

// DiskChanged says that a disk failed or was opened (again). Returns at once.
func (m *Manager) DiskChanged(disk block.DiskID) { m.all(func(c *Core) { c.DiskChanged(disk) }) }

// all feeds an event to every open volume, on a goroutine of its own: what
// comes of it may be work.
func (m *Manager) all(f func(*Core)) {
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

// list is every open volume, in order of id; mu is held.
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

// Status is a snapshot of every open volume, in order of id.
func (m *Manager) Status() []VolumeStatus {
	m.mu.Lock()
	list := m.list()
	m.mu.Unlock()
	all := make([]VolumeStatus, 0, len(list))
	for _, v := range list {
		v.mu.Lock()
		all = append(all, v.core.Status())
		v.mu.Unlock()
	}
	return all
}

// Close refuses new sessions, closes those that are open, waits for what is in
// flight, syncs every member and joins all goroutines, or returns an error when
// ctx is over first.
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
	joined := make(chan struct{})
	go func() {
		m.wg.Wait()
		close(joined)
	}()
	select {
	case <-joined:
	case <-ctx.Done():
		errs[len(list)] = fmt.Errorf("%w: a call of the primary did not end", block.ErrUnavailable)
	}
	return errors.Join(errs...)
}

func (m *Manager) runTicker() {
	t := time.NewTicker(core.TickEvery)
	defer t.Stop()
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-t.C:
		}
		m.mu.Lock()
		list := m.list()
		m.waking.tick()
		for _, q := range m.seals {
			q.tick()
		}
		if !m.closed {
			m.recheckNext()
			for id, l := range m.unsettled {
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
}

// report logs an event and queues it for the cell's history, which has those of members already: from the commands by which they left and joined.
func (m *Manager) report(e Event) {
	m.log.Info(e.Message, "event", e.Type, "volume_id", e.Volume, "disk_id", e.Disk)
	if e.Type == core.EventMemberLeft || e.Type == core.EventMemberJoined {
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
