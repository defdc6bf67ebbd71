package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// CommitSchedule commits a step of a schedule, and returns the volume after it unless the step
// concerns a snapshot. It is no RPC and is not forwarded, so it fails unless this server leads.
func (s *Service) CommitSchedule(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Schedule{Schedule: c}})
	vol, _ := r.Value.(*metapb.Volume)
	return vol, err
}

// AwaitSnapshot waits until a scheduled snapshot is ready, like CutVolume. Unlike it, it never
// creates one. It returns ErrNotFound if the snapshot was deleted.
func (s *Service) AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error) {
	vol, _, err := findID(s.machine.View(), id)
	if err != nil || !vol.GetSource().GetPending() {
		return vol, err
	}
	s.asked.add(id)
	return s.made(ctx, vol)
}

// checkSchedules refuses a requested policy whose intervals are too short. Servers with fault
// injection, which only tests run, accept intervals of seconds.
func (s *Service) checkSchedules(p *metapb.Policy) error {
	for _, kind := range metapb.ScheduleKinds() {
		text := p.Schedule(kind).Schedule
		if text == "" || text == metapb.NoSchedule {
			continue
		}
		schedule, err := metapb.ParseSchedule(text)
		if err != nil {
			return err
		}
		if schedule.Interval != 0 && schedule.Interval < metapb.MinScheduleInterval && s.config.Faults == nil {
			return fmt.Errorf("%w: the %s schedule %q is too frequent: the shortest interval is 1m", block.ErrInvalid, kind.Text(), text)
		}
	}
	return nil
}
