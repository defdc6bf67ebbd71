package service

import (
	"context"
	"sync"

	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// flushSources flushes the volumes that a command is about to clone, and adds the outcomes to the
// command. A command that would be refused, or that repeats an earlier one, flushes nothing. The
// caller must have read the state since its request arrived.
func (s *snapshotAPI) flushSources(ctx context.Context, c *metapb.Command) {
	v := s.store.view()
	c.Level = v.Level()
	if _, final := s.store.dryRun(c); final {
		return
	}
	ctx, cancel := halfOf(ctx, leader.FlushTimeout)
	defer cancel()
	defer context.AfterFunc(s.lifetime, cancel)()
	var sources sync.WaitGroup
	defer sources.Wait()
	flush := func(source string, outcome **metapb.Flush) {
		sources.Go(func() { *outcome = s.flusher.Flush(ctx, v, query.ID(source)) })
	}
	switch create, begin := c.GetCreateVolume(), c.GetSchedule().GetBegin(); {
	case groupIn(c) != nil:
		for _, m := range groupIn(c).GetMembers() {
			flush(m.GetSourceId(), &m.Flush)
		}
	case create != nil:
		flush(create.GetSource(), &create.Flush)
	case begin != nil:
		flush(c.GetSchedule().GetVolumeId(), &begin.Flush)
	}
}

// ReportFlush implements the API.
func (s *snapshotAPI) ReportFlush(ctx context.Context, in *metapb.ReportFlushRequest) (*metapb.ReportFlushResponse, error) {
	_, err := s.store.cluster(ctx)
	if err == nil {
		s.flusher.Report(in)
	}
	return &metapb.ReportFlushResponse{}, err
}
