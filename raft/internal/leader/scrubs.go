package leader

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	scrubsEvery  = time.Second
	scrubsAtOnce = 32 // started in one round
	// scrubStuckAfter is how long a scrub may report no progress before it loses its disks.
	scrubStuckAfter = 15 * time.Minute
	// restAfterCancel is how long a volume gets no scheduled scrub after one was cancelled.
	restAfterCancel = time.Hour
	// A partial scrub is repeated after a rest, which doubles each time.
	minPartialRest, maxPartialRest = time.Minute, 24 * time.Hour
)

// ScrubScheduler starts the scrubs that are due, and cancels those that are stuck. See "Scrubs" in
// DESIGN.md. Only Rate and Late are safe for concurrent use.
type ScrubScheduler struct {
	Env
	Interval time.Duration // between two scrubs of a volume; 0: only to add checksums

	lull     Lull
	term     uint64
	progress map[block.VolumeID]scrubProgress // of the running scrubs
	backlog  scrubBacklog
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

// Round commits the commands of Decide.
func (s *ScrubScheduler) Round(ctx context.Context, term uint64) error {
	for _, c := range s.Decide(s.View(), term) {
		_, err := s.Propose(ctx, c)
		changed := errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrPrecondition)
		if err != nil && !(changed && c.GetStartScrub() != nil) {
			return err
		}
	}
	return nil
}

// Decide returns the commands of one round: cancellations, then starts.
func (s *ScrubScheduler) Decide(v *metadata.View, term uint64) (commands []*metapb.Command) {
	if s.term != term {
		s.term, s.progress = term, nil
		s.backlog.reset()
	}
	now := s.Clock()
	if s.lull.Lasts(now, term, v.Index(), s.Nodes.Revision(), uint64(s.Interval)) {
		return nil
	}
	if commands = s.decide(v, now); len(commands)+len(s.progress) > 0 {
		s.lull.End()
	}
	return commands
}

func (s *ScrubScheduler) decide(v *metadata.View, now time.Time) (commands []*metapb.Command) {
	busy, progress := map[string]bool{}, map[block.VolumeID]scrubProgress{}
	var started, due []dueScrub
	for id, vol := range v.Scrubbable() {
		running := vol.GetIntegrity().GetRunning()
		if running == nil {
			if at, ever := s.dueAt(v, vol, now); ever && now.Before(at) {
				s.lull.EndBy(at)
			} else if ever {
				// A cancelled scrub goes to the back, so that stuck volumes cannot take every turn.
				due = append(due, dueScrub{id, vol, max(LastScrubbed(vol), vol.GetIntegrity().GetCancelledAt())})
			}
			continue
		}
		p := s.progress[id]
		if at := (scrubPosition{running.GetId(), running.GetOffset(), running.GetChecked()}); at != p.at {
			p = scrubProgress{at, now}
		}
		switch replicas := v.Replicas(id); {
		case !s.fitForScrub(v, id, replicas): // its primary pauses it for a resync or a move
			p.since = now
		case now.Sub(p.since) < scrubStuckAfter:
			occupy(busy, disksOf(replicas))
		case !running.GetManual():
			commands = append(commands, CancelScrub(vol, "it made no progress for 15 minutes"))
		}
		progress[id], started = p, append(started, dueScrub{id: id, vol: vol})
	}
	s.progress = progress
	free := slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return d.GetNode() != "" && !busy[d.GetId()] })
	fresh := s.backlog.fresh(now)
	if fresh && !free {
		return commands // after an upgrade, all volumes are due
	}
	slices.SortStableFunc(due, func(a, b dueScrub) int { return cmp.Compare(a.waiting, b.waiting) })
	if !fresh || len(started)+len(due) == 0 {
		s.updateBacklog(v, now, append(started, due...))
	}
	return append(commands, s.startScrubs(v, due, busy)...)
}

// dueAt is scrubDue, but gives a snapshot's source a quarter of an interval to become fit to share its
// scrub. Until then, the snapshot would be read in full. A source waits for no snapshot.
func (s *ScrubScheduler) dueAt(v *metadata.View, vol *metapb.Volume, now time.Time) (at time.Time, ever bool) {
	at, ever = scrubDue(vol, s.Interval)
	if !ever || !vol.GetSnapshot() || !vol.GetIntegrity().GetComplete() || now.Before(at) {
		return at, ever
	}
	source := query.ID(vol.GetSource().GetVolumeId())
	out := func(m *metapb.Replica) bool { return m.GetState() == metapb.Replica_OUT }
	if v.Volume(source).GetIntegrity().GetPartials() > 0 || slices.ContainsFunc(v.Replicas(source), out) {
		at = at.Add(s.Interval / 4)
	}
	return at, true
}

// startScrubs orders the scrubs whose disks are free. The first that must wait reserves its
// disks; otherwise a volume on many disks might never find them all free.
func (s *ScrubScheduler) startScrubs(v *metadata.View, due []dueScrub, busy map[string]bool) (commands []*metapb.Command) {
	reserved := false
	for _, d := range due {
		if len(commands) == scrubsAtOnce {
			break
		}
		replicas := v.Replicas(d.id)
		disks := disksOf(replicas)
		waits := slices.ContainsFunc(disks, func(id string) bool { return busy[id] })
		if waits && reserved || !s.fitForScrub(v, d.id, replicas) {
			continue
		}
		if occupy(busy, disks); waits {
			reserved = true
			continue
		}
		commands = append(commands, StartScrub(d.vol, false))
	}
	return commands
}

// fitForScrub reports whether a volume is neither degraded nor moving. A replica on a draining disk
// is no obstacle until its move starts.
func (s *ScrubScheduler) fitForScrub(v *metadata.View, id block.VolumeID, replicas []*metapb.Replica) bool {
	return !v.Moving(id) && !slices.ContainsFunc(replicas, func(m *metapb.Replica) bool {
		return m.GetState() == metapb.Replica_OUT || s.Nodes.Unreachable(v, query.Disk(v, m.GetDiskId()))
	})
}

func disksOf(replicas []*metapb.Replica) (disks []string) {
	for _, m := range replicas {
		disks = append(disks, m.GetDiskId())
	}
	return disks
}

func occupy(busy map[string]bool, disks []string) {
	for _, id := range disks {
		busy[id] = true
	}
}

// updateBacklog passes the scrubs that can advance to the backlog, in the given order.
func (s *ScrubScheduler) updateBacklog(v *metadata.View, now time.Time, scrubs []dueScrub) {
	var jobs []scrubJob
	for _, d := range scrubs {
		if replicas := v.Replicas(d.id); d.vol.GetIntegrity().GetRunning().GetManual() || s.fitForScrub(v, d.id, replicas) {
			jobs = append(jobs, s.jobFor(d, disksOf(replicas)))
		}
	}
	s.backlog.measure(now, jobs, func(j scrubJob) bool { return v.Volume(j.volume).GetIntegrity().GetLast().GetId() >= j.id })
	s.backlog.update(now, jobs, s.Interval/2)
}

func (s *ScrubScheduler) jobFor(d dueScrub, disks []string) scrubJob {
	j := scrubJob{volume: d.id, id: d.vol.GetIntegrity().GetScrubs() + 1, disks: disks}
	for _, id := range disks {
		j.left += s.Nodes.Usage.Used(d.vol.GetId(), id)
	}
	j.left /= int64(max(d.vol.GetPolicy().GetReplicas(), 1))
	if r := d.vol.GetIntegrity().GetRunning(); r != nil {
		// Checked omits zeros, and the position takes all extent groups as equally full.
		passed := float64(r.GetBytesDone()) / float64(max(r.GetBytesTotal(), 1))
		j.left = max(j.left-max(r.GetChecked(), int64(passed*float64(j.left))), 0)
		j.id, j.running, j.manual = r.GetId(), true, r.GetManual()
	}
	if s.Interval > 0 {
		j.deadline = ScrubDeadline(d.vol, s.Interval)
	}
	return j
}

// Rate returns the bytes per second that a scrub on a disk should reach even beside clients.
func (s *ScrubScheduler) Rate(disk string) int64 {
	if f := s.backlog.forecast.Load(); f != nil {
		return f.rates[disk]
	}
	return 0
}

// Late returns the disks whose scrubs will miss a deadline, by id. The caller must not modify it.
func (s *ScrubScheduler) Late() map[string]LateScrubs {
	if f := s.backlog.forecast.Load(); f != nil {
		return f.late
	}
	return nil
}

// ScrubDeadline returns the time after which a volume's scrub is overdue.
func ScrubDeadline(vol *metapb.Volume, interval time.Duration) time.Time {
	since := time.Unix(0, max(LastScrubbed(vol), vol.GetIntegrity().GetEnabledAt()))
	return since.Add(interval).Add(interval) // their sum may overflow
}

// LastScrubbed returns when a volume's last scrub finished or, without one, when it was created.
func LastScrubbed(vol *metapb.Volume) int64 {
	return max(vol.GetCreatedAt(), vol.GetIntegrity().GetLast().GetFinishedAt())
}

// scrubDue returns from when a volume is due for a scrub, if it ever is.
func scrubDue(vol *metapb.Volume, interval time.Duration) (at time.Time, ever bool) {
	state, last := vol.GetIntegrity(), time.Unix(0, LastScrubbed(vol))
	switch {
	case state.GetComplete() && interval <= 0:
		return at, false
	case state.GetPartials() > 0:
		rest := min(minPartialRest<<min(state.GetPartials()-1, 16), maxPartialRest)
		at = last.Add(min(rest, cmp.Or(max(interval, 0), rest)))
	case state.GetComplete():
		at = last.Add(interval)
	} // otherwise it lacks checksums, and is due at once
	if rested := time.Unix(0, state.GetCancelledAt()).Add(restAfterCancel); state.GetCancelledAt() != 0 && rested.After(at) {
		at = rested
	}
	return at, true
}

// StartScrub returns the command that starts a scrub of a volume.
func StartScrub(vol *metapb.Volume, manual bool) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: vol.GetId(), Manual: manual}}}
}

// CancelScrub returns the command that cancels a volume's running scrub.
func CancelScrub(vol *metapb.Volume, why string) *metapb.Command {
	c := &metapb.CancelScrub{VolumeId: vol.GetId(), Id: vol.GetIntegrity().GetRunning().GetId(), Why: why}
	return &metapb.Command{Kind: &metapb.Command_CancelScrub{CancelScrub: c}}
}
