package service

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	scheduleEvery = time.Second
	scrubsAtOnce  = 32 // started in one round
	// scrubStuckAfter is how long a scrub may report no progress before it loses its servers.
	scrubStuckAfter = 15 * time.Minute
	// restAfterCancel is how long a volume gets no scheduled scrub after one was cancelled.
	restAfterCancel = time.Hour
	// A partial scrub is repeated after a rest, which doubles each time.
	minPartialRest, maxPartialRest = time.Minute, 24 * time.Hour
)

// scrubSchedule is what the leader has observed of running scrubs in one term.
type scrubSchedule struct {
	mu       sync.Mutex // held for a whole round
	term     uint64
	progress map[block.VolumeID]scrubProgress
}

type scrubProgress struct {
	at    scrubPosition
	since time.Time
}

type scrubPosition struct {
	id              uint64
	offset, checked int64
}

type dueScrub struct {
	id      block.VolumeID
	vol     *metapb.Volume
	waiting int64 // since when, in Unix nanoseconds
}

// guardIntegrity schedules scrubs and drains corrupting disks while this server leads.
func (s *Service) guardIntegrity() { s.whileLeading(scheduleEvery, s.integrityRound) }

func (s *Service) integrityRound(term uint64) {
	s.scrubs.mu.Lock()
	defer s.scrubs.mu.Unlock()
	v := s.machine.View()
	if v.Cluster() == nil || v.Level() < metadata.LevelChecksums {
		return
	}
	if s.scrubs.term != term {
		s.scrubs.term, s.scrubs.progress = term, nil
	}
	ctx, cancel := context.WithTimeout(s.life, defaultDeadline)
	defer cancel()
	s.logRetry("cannot schedule a scrub; will retry", s.scheduleScrubs(ctx, v))
	s.logRetry("cannot drain a disk that corrupts data; will retry", s.drainCorrupting(ctx, v))
}

func (s *Service) scheduleScrubs(ctx context.Context, v *metadata.View) error {
	now, busy, progress := s.config.Clock(), map[string]bool{}, map[block.VolumeID]scrubProgress{}
	var due []dueScrub
	var stuck []*metapb.Volume
	for id, vol := range v.Scrubbable() {
		running := vol.GetIntegrity().GetRunning()
		if running == nil {
			if scrubDue(vol, s.config.ScrubInterval, now) {
				// A cancelled scrub goes to the back, so that stuck volumes cannot take every turn.
				due = append(due, dueScrub{id, vol, max(lastScrubbed(vol), vol.GetIntegrity().GetCancelledAt())})
			}
			continue
		}
		p := s.scrubs.progress[id]
		if at := (scrubPosition{running.GetId(), running.GetOffset(), running.GetChecked()}); at != p.at {
			p = scrubProgress{at, now}
		}
		switch copies := v.Copies(id); {
		case !s.fitForScrub(v, id, copies): // its primary pauses it for a resync or a move
			p.since = now
		case now.Sub(p.since) < scrubStuckAfter:
			occupy(busy, serversOf(v, copies))
		case !running.GetManual():
			stuck = append(stuck, vol)
		}
		progress[id] = p
	}
	s.scrubs.progress = progress
	for _, vol := range stuck {
		if err := s.cancelScrub(ctx, vol, "it made no progress for 15 minutes"); err != nil {
			return err
		}
	}
	if !slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return d.GetNode() != "" && !busy[d.GetNode()] }) {
		return nil // after an upgrade, all volumes are due
	}
	slices.SortStableFunc(due, func(a, b dueScrub) int { return cmp.Compare(a.waiting, b.waiting) })
	return s.startScrubs(ctx, v, due, busy)
}

// startScrubs starts the scrubs whose servers are free. The first that must wait reserves its
// servers; otherwise a volume on many servers might never find them all free.
func (s *Service) startScrubs(ctx context.Context, v *metadata.View, due []dueScrub, busy map[string]bool) error {
	started, reserved := 0, false
	for _, d := range due {
		if started == scrubsAtOnce {
			break
		}
		copies := v.Copies(d.id)
		servers := serversOf(v, copies)
		waits := slices.ContainsFunc(servers, func(node string) bool { return busy[node] })
		if waits && reserved || !s.fitForScrub(v, d.id, copies) {
			continue
		}
		if occupy(busy, servers); waits {
			reserved = true
			continue
		}
		started++
		_, err := s.propose(ctx, startScrub(d.vol, false))
		if err != nil && !errors.Is(err, block.ErrNotFound) && !errors.Is(err, block.ErrPrecondition) { // it changed meanwhile
			return err
		}
	}
	return nil
}

// fitForScrub reports whether a volume is neither degraded nor moving. A replica on a draining disk
// is no obstacle until its move starts.
func (s *Service) fitForScrub(v *metadata.View, id block.VolumeID, copies []*metapb.Member) bool {
	return !v.Moving(id) && !slices.ContainsFunc(copies, func(m *metapb.Member) bool {
		return m.GetState() == metapb.Member_OUT || s.unreachable(v, diskOf(v, m.GetDiskId()))
	})
}

func serversOf(v *metadata.View, copies []*metapb.Member) (nodes []string) {
	for _, m := range copies {
		nodes = append(nodes, diskOf(v, m.GetDiskId()).GetNode())
	}
	return nodes
}

func occupy(busy map[string]bool, servers []string) {
	for _, node := range servers {
		busy[node] = true
	}
}

// lastScrubbed returns when a volume's last scrub finished or, without one, when it was created.
func lastScrubbed(vol *metapb.Volume) int64 {
	return max(vol.GetCreatedAt(), vol.GetIntegrity().GetLast().GetFinishedAt())
}

func scrubDue(vol *metapb.Volume, interval time.Duration, now time.Time) bool {
	state, age := vol.GetIntegrity(), now.Sub(time.Unix(0, lastScrubbed(vol)))
	switch {
	case state.GetCancelledAt() != 0 && now.Sub(time.Unix(0, state.GetCancelledAt())) < restAfterCancel:
		return false
	case interval > 0 && age >= interval:
		return true
	case state.GetComplete() && (state.GetPartials() == 0 || interval == 0):
		return false
	case state.GetPartials() == 0:
		return true
	}
	return age >= min(minPartialRest<<min(state.GetPartials()-1, 16), maxPartialRest)
}
