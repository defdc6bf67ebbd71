package primary

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/internal/pace"
)

const (
	// While clients are active, balancing and scrubs rest after each step for this multiple of the
	// step's duration. Other copying does not rest.
	yieldingRest = 15
	// A step counts as no faster than this many bytes a second, because the page cache hides the
	// cost of write-back.
	fastestCopy = 500 << 20
)

const (
	// A volume makes its disks busy for busyFor if it answers busyRequests within one tick, or fewer
	// only because they are slow.
	busyRequests = 4
	busyFor      = time.Second

	adviceTimeout = time.Second
)

// CopyAdvice tells a server how fast to copy in the background.
type CopyAdvice = pace.Advice

// pacer is a server's state for pacing. The zero value is ready.
type pacer struct {
	streams       perDisk[*pace.Streams]
	snapshotSlots perDisk[chan struct{}] // by target
	mu            sync.Mutex
	busyUntil     map[block.DiskID]time.Duration
}

// perDisk has a value for every disk that a Manager has used. The zero value is empty.
type perDisk[V any] struct {
	mu     sync.Mutex // a leaf lock
	byDisk map[block.DiskID]V
}

// of returns a disk's value, which create makes at the first call.
func (p *perDisk[V]) of(disk block.DiskID, create func() V) V {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byDisk == nil {
		p.byDisk = map[block.DiskID]V{}
	}
	if _, exists := p.byDisk[disk]; !exists {
		p.byDisk[disk] = create()
	}
	return p.byDisk[disk]
}

// BusyDisks returns the disks, local or remote, that this server's clients are using now.
func (m *Manager) BusyDisks() []block.DiskID {
	p, now := &m.pacer, clock.Boot()
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.busyUntil, func(_ block.DiskID, until time.Duration) bool { return until < now })
	return slices.Collect(maps.Keys(p.busyUntil))
}

func (p *pacer) markBusy(replicas []*core.Replica, now time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.busyUntil == nil {
		p.busyUntil = map[block.DiskID]time.Duration{}
	}
	for _, rep := range replicas {
		if rep.ServesClients() {
			p.busyUntil[rep.Disk] = now + busyFor
		}
	}
}

func (m *Manager) streamTo(disk block.DiskID, work core.Work) *pace.Stream {
	return m.pacer.streams.of(disk, func() *pace.Streams { return pace.NewStreams(disk, m.askAdvice) })[work]
}

func (m *Manager) askAdvice(ctx context.Context, work core.Work, from, to block.DiskID, reserve bool) (CopyAdvice, error) {
	ctx, cancel := context.WithTimeout(ctx, adviceTimeout)
	defer cancel()
	return m.cfg.Metadata.ReserveCopy(ctx, work, from, to, reserve)
}

// pacing is a volume's state for pacing. The volume's mu guards it.
type pacing struct {
	answered int64 // requests, at the last tick
	// notUrgent ends when the volume's copying becomes urgent. It is nil until a step waits.
	notUrgent context.Context
	hurry     context.CancelFunc
}

// tickPacing notes client activity, and releases waiting steps that became urgent; mu is held.
func (v *volume) tickPacing(now time.Duration) {
	p, answered := &v.pacing, v.core.Requests()
	if n := answered - p.answered; n >= busyRequests || n > 0 && v.core.Running() > 0 {
		v.m.pacer.markBusy(v.core.Replicas(), now)
	}
	p.answered = answered
	v.hurryIfUrgent()
}

func (v *volume) hurryIfUrgent() {
	if p := &v.pacing; p.notUrgent != nil && v.core.CopyIsUrgent() {
		p.hurry()
		p.notUrgent = nil
	}
}

// untilUrgent returns a context that ends when the volume closes or its copying is urgent.
func (v *volume) untilUrgent() context.Context {
	v.mu.Lock()
	defer v.mu.Unlock()
	p := &v.pacing
	if p.notUrgent == nil {
		p.notUrgent, p.hurry = context.WithCancel(v.ctx)
	}
	notUrgent := p.notUrgent
	v.hurryIfUrgent()
	return notUrgent
}

func (v *volume) awaitTurn(a core.AskTurn) {
	step := pace.Step{From: a.From, Bytes: a.Length, Busy: len(v.m.BusyDisks()) > 0}
	turn := a.Turn()
	stream := v.m.streamTo(a.To, turn.Work)
	permit := stream.Wait(v.untilUrgent(), step)
	v.event(func(c *core.Core) {
		turn.Ticket, a.Window = permit.Ticket, permit.Window
		if paced := permit.Ticket != 0; !c.TurnCame(a, paced) && paced {
			stream.Done(permit.Ticket, pace.Result{Unused: a.Length})
		}
	})
}

// endTurn reports a paced step to its stream. moved is the data that it copied or verified.
func (m *Manager) endTurn(to block.DiskID, turn core.Turn, unused, moved int64, took time.Duration) {
	m.streamTo(to, turn.Work).Done(turn.Ticket, pace.Result{Unused: unused, Took: took, Rest: restAfter(moved, took)})
}

// restAfter returns how long a yielding stream rests after a step that moved so many bytes.
func restAfter(moved int64, took time.Duration) time.Duration {
	if moved > 0 {
		return max(took, time.Duration(moved)*time.Second/fastestCopy) * yieldingRest
	}
	return took
}

// maxSnapshotsPerTarget keeps snapshots that yield on one disk from holding all of a server's slots.
const maxSnapshotsPerTarget = 2

// migrationSlots are the semaphores that one migration must hold, in the order of taking them.
type migrationSlots []chan struct{}

// take waits for each slot until ctx ends, and returns those that it got.
func (s migrationSlots) take(ctx context.Context) migrationSlots {
	for i, slots := range s {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return s[:i]
		}
	}
	return s
}

func (s migrationSlots) free() {
	for _, slots := range s {
		<-slots
	}
}

// slotsFor returns the slots that limit the migration of an extent group. Rebuilds have their own, so
// that they do not queue behind balancing, nor those of live volumes behind those of snapshots.
func (v *volume) slotsFor(group block.GroupIndex) migrationSlots {
	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case !v.core.Degraded(group):
		return migrationSlots{v.m.migrations}
	case v.core.RebuildYields(group):
		return v.m.snapshotSlots(v.core.PlannedTarget())
	}
	return migrationSlots{v.m.rebuilds}
}

func (m *Manager) snapshotSlots(to block.DiskID) migrationSlots {
	onTarget := m.pacer.snapshotSlots.of(to, func() chan struct{} { return make(chan struct{}, maxSnapshotsPerTarget) })
	return migrationSlots{onTarget, m.snapshotRebuilds}
}
