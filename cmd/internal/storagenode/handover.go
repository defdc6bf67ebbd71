package storagenode

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

const (
	handoverTimeout      = 5 * time.Second // for one volume to be given up in order
	parallelHandovers    = 8               // once, when the server stops
	sessionGrace         = 3 * time.Second // that sessions go on through a server that stops: devices move meanwhile
	maxNamesInEvent      = 20              // volumes
	handoverPollInterval = 100 * time.Millisecond
)

// handOverOnRequest gives a volume up because the metadata service asks for it.
func (s *Server) handOverOnRequest(ctx context.Context, id block.VolumeID, to string) error {
	if err := s.Readiness(); err != nil {
		return err
	}
	return s.handOver(ctx, id, to, "it was moved there")
}

// handOver gives a volume up in order. If that fails, whoever is asked for the
// volume next serves it, which may be this server.
func (s *Server) handOver(ctx context.Context, id block.VolumeID, to, why string) error {
	ctx, cancel := context.WithTimeout(ctx, handoverTimeout)
	defer cancel()
	m, err := s.client.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()})
	if err != nil || m.GetGrant().GetNode() != s.Node {
		return err
	}
	return s.manager.HandOver(ctx, id, func(ctx context.Context, orderly bool) error {
		_, err := s.client.Resign(ctx, &metapb.ResignRequest{
			VolumeId: id.String(), Generation: m.GetGrant().GetGeneration(), To: to, Why: why, Orderly: orderly,
		})
		if errors.Is(err, block.ErrStale) { // another node has it already
			return nil
		}
		return err
	})
}

// handOverAll hands over what this server serves, before it closes connections: its
// sessions go on through it for as long as it lives. Volumes that no other server
// has completely are waited for while a copy catches up, and named if none does.
func (s *Server) handOverAll(ctx context.Context) error {
	if leader, _ := s.consensus.Leader(); leader == "" {
		return nil // nobody could take anything
	}
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, time.Until(deadline)*2/3) // the rest is for closing in order
	defer cancel()
	var all errgroup.Group
	all.SetLimit(parallelHandovers)
	var mu sync.Mutex
	var kept []string
	left := 0
	for _, v := range s.manager.Status() {
		all.Go(func() error {
			err := s.awaitRemoteReplica(ctx, v.ID)
			if err == nil {
				err = s.handOver(ctx, v.ID, "", fmt.Sprintf("the server of node %q was stopped", s.Node))
			}
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				left++
				return nil
			}
			s.log.Warn("handover failed; the volume may be unavailable until this server restarts", "volume_id", v.ID, "volume", v.Name, "err", err)
			kept = append(kept, process.Quote(v.Name))
			return nil
		})
	}
	_ = all.Wait()
	s.reportUnserved(ctx, kept)
	if left > 0 {
		s.awaitSessions(ctx)
	}
	return nil
}

// awaitRemoteReplica returns nil when a copy on another node counts. It waits while one catches up.
func (s *Server) awaitRemoteReplica(ctx context.Context, id block.VolumeID) error {
	for {
		i, all := 0, s.manager.Status()
		if i = slices.IndexFunc(all, func(v primary.VolumeStatus) bool { return v.ID == id }); i < 0 {
			return nil // it is not served here any more
		}
		elsewhere := s.remoteReplicas(all[i])
		has := func(state primary.MemberState) bool {
			return slices.ContainsFunc(elsewhere, func(m primary.MemberStatus) bool { return m.State == state })
		}
		switch {
		case has(primary.MemberIn), len(all[i].Members) == 0:
			return nil
		case !has(primary.MemberJoining):
			return fmt.Errorf("%w: no other server has an in-sync replica", block.ErrPrecondition)
		}
		if process.Sleep(ctx, handoverPollInterval); ctx.Err() != nil {
			return fmt.Errorf("%w: no other replica finished its resync in time", block.ErrUnavailable)
		}
	}
}

// reportUnserved tells operators which volumes nobody serves now.
func (s *Server) reportUnserved(ctx context.Context, names []string) {
	if len(names) == 0 {
		return
	}
	slices.Sort(names)
	list := strings.Join(names[:min(len(names), maxNamesInEvent)], ", ")
	if more := len(names) - maxNamesInEvent; more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}
	_, err := s.client.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{Type: "VolumesWait", Node: s.Node, Message: adapt.TruncateText(fmt.Sprintf(
		"the server of node %q is stopping and has the only in-sync replica of these volumes, which are unavailable until it restarts: %s", s.Node, list))}})
	if err != nil {
		s.log.Debug("event not reported", "event", "VolumesWait", "err", err)
	}
}

// awaitSessions gives devices time to connect to the servers that serve them now.
func (s *Server) awaitSessions(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, sessionGrace)
	defer cancel()
	for s.nbd.Stats().Connections > 0 && ctx.Err() == nil {
		process.Sleep(ctx, handoverPollInterval)
	}
}
