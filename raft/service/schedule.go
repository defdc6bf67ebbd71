package service

import (
	"cmp"
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// CommitSchedule commits a step of a schedule, and returns the volume after it unless the step
// concerns a snapshot. It is no RPC and is not forwarded, so it fails unless this server leads.
func (s *Service) CommitSchedule(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline+leader.FlushTimeout)
	defer cancel()
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	if err := s.keepTime(ctx, true); err != nil {
		return nil, err
	}
	command := &metapb.Command{Kind: &metapb.Command_Schedule{Schedule: c}}
	if c.GetBegin() != nil {
		s.flushSources(ctx, command)
	}
	r, err := s.propose(ctx, command)
	vol, _ := r.Value.(*metapb.Volume)
	return vol, err
}

// keepTime commits a tick if one is due. The first waits until something can expire, which is so if
// the cluster has deleted volumes, or the caller is about to make something that expires.
func (s *Service) keepTime(ctx context.Context, expiring bool) error {
	v := s.machine.View()
	clock := v.Settings().GetClock()
	needed := expiring || clock != nil
	for range v.Deleted() {
		needed = true
		break
	}
	if !needed || !clock.TickDue(s.config.Clock()) {
		return nil
	}
	tick := &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Tick_{Tick: &metapb.ScheduleCommand_Tick{}}}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Schedule{Schedule: tick}})
	return err
}

// AwaitSnapshot waits until a snapshot is ready. Unlike CutVolume, it never creates one. It returns
// ErrNotFound if the snapshot was deleted.
func (s *Service) AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error) {
	vol, _, err := query.VolumeByID(s.machine.View(), id)
	if err != nil || !vol.GetSource().GetPending() {
		return vol, err
	}
	s.clones.Requested(id)
	return s.awaitClone(ctx, vol)
}

// checkSchedules refuses a requested policy whose intervals are too short. Servers with fault
// injection, which only tests run, accept intervals of seconds.
func (s *Service) checkSchedules(p *metapb.Policy) error {
	for _, kind := range metapb.ScheduleKinds() {
		spec := p.Schedule(kind).Schedule
		if spec == "" || spec == metapb.NoSchedule {
			continue
		}
		schedule, err := metapb.ParseSchedule(spec)
		if err != nil {
			return err
		}
		if schedule.Interval != 0 && schedule.Interval < metapb.MinScheduleInterval && s.config.Faults == nil {
			return fmt.Errorf("%w: the %s schedule %q is too frequent: the shortest interval is 1m", block.ErrInvalid, kind.Text(), spec)
		}
	}
	return nil
}

// ScrubVolume implements the API.
func (s *Service) ScrubVolume(ctx context.Context, in *metapb.ScrubVolumeRequest) (*metapb.ScrubVolumeResponse, error) {
	_, vol, _, err := s.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if in.GetCancel() {
		if vol.GetIntegrity().GetRunning() != nil {
			_, err = s.propose(ctx, leader.CancelScrub(vol, ""))
		}
		return &metapb.ScrubVolumeResponse{Scrub: vol.GetIntegrity().GetRunning()}, err
	}
	if vol, err = s.proposeVolume(ctx, leader.StartScrub(vol, true)); err != nil {
		return nil, err
	}
	return &metapb.ScrubVolumeResponse{Scrub: cmp.Or(vol.GetIntegrity().GetRunning(), vol.GetIntegrity().GetLast())}, nil
}

// ReportScrub implements the API.
func (s *Service) ReportScrub(ctx context.Context, in *metapb.ReportScrubRequest) (*metapb.ReportScrubResponse, error) {
	return &metapb.ReportScrubResponse{}, s.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_ReportScrub{ReportScrub: in}})
}
