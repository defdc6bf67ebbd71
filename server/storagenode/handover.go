package storagenode

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

const (
	handoverTimeout      = 5 * time.Second // for one volume
	parallelHandovers    = 8               // during shutdown
	sessionGrace         = 3 * time.Second // how long a stopping server relays while devices move
	maxNamesInEvent      = 20
	handoverPollInterval = 100 * time.Millisecond
)

// handOverOnRequest hands a volume over at the request of the metadata service.
func (s *Server) handOverOnRequest(ctx context.Context, id block.VolumeID, to string) error {
	if err := s.Readiness(); err != nil {
		return err
	}
	return s.handOver(ctx, id, to, "it was moved there")
}

// handOverIfQuick hands a volume over for the balancer, unless its clients might notice more than a
// short pause.
func (s *Server) handOverIfQuick(ctx context.Context, id block.VolumeID, to, why string) error {
	if err := s.Readiness(); err != nil {
		return err
	}
	wasPinned := s.machine.View().Grant(id).GetPinned()
	if err := s.manager.PrepareHandOver(ctx, id); err != nil {
		return err
	}
	if !wasPinned && s.machine.View().Grant(id).GetPinned() {
		return fmt.Errorf("%w: an operator has pinned the primary of volume %s", block.ErrPrecondition, id)
	}
	// An interrupted handover disconnects clients, so it goes on even if the leader stops waiting.
	return s.handOver(context.WithoutCancel(ctx), id, to, why)
}

// handOver gracefully ends this server's role as a volume's primary. If that fails, the next server
// that a client contacts serves the volume, which may be this one.
func (s *Server) handOver(ctx context.Context, id block.VolumeID, to, why string) error {
	ctx, cancel := context.WithTimeout(ctx, handoverTimeout)
	defer cancel()
	m, err := s.control.client.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()})
	if err != nil || m.GetGrant().GetNode() != s.Node {
		return err
	}
	return s.manager.HandOver(ctx, id, func(ctx context.Context, orderly bool) error {
		_, err := s.control.client.Resign(ctx, &metapb.ResignRequest{
			VolumeId: id.String(), Generation: m.GetGrant().GetGeneration(), To: to, Why: why, Orderly: orderly,
		})
		if errors.Is(err, block.ErrStale) { // another node is already the primary
			return nil
		}
		return err
	})
}

// handOverAll hands over every open volume during shutdown, before connections close. Existing
// sessions are relayed until the server exits. If a volume has no in-sync replica elsewhere, it
// waits for a running resync, and otherwise reports the volume in an event.
func (s *Server) handOverAll(ctx context.Context) error {
	if !s.control.knowsLeader() {
		return nil // without a leader, no new primary can be granted
	}
	s.registrar.reportNow() // so that the leader sends no more volumes here
	led, stop := s.control.whileLed(ctx)
	defer stop()
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(led, time.Until(deadline)*2/3) // leave time for the remaining steps
	defer cancel()
	var all errgroup.Group
	all.SetLimit(parallelHandovers)
	var mu sync.Mutex
	var unserved []string
	handedOver := 0
	for _, v := range s.manager.Status() {
		all.Go(func() error {
			err := s.awaitRemoteReplica(ctx, v.ID)
			if err == nil {
				err = s.handOver(ctx, v.ID, "", fmt.Sprintf("the server of node %q was stopped", s.Node))
			}
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				handedOver++
				return nil
			}
			log := s.log.Warn
			if v.Sessions == 0 { // no client waits for it
				log = s.log.Info
			}
			log("handover failed; the volume may be unavailable until this server restarts", "volume_id", v.ID, "volume", v.Name, "err", err)
			unserved = append(unserved, text.Quote(v.Name))
			return nil
		})
	}
	_ = all.Wait()
	s.control.reportUnserved(led, unserved)
	if handedOver > 0 { // give devices time to reconnect to their new primaries
		wait.Within(ctx, sessionGrace, handoverPollInterval, func() bool { return s.nbd.Stats().Connections == 0 })
	}
	return nil
}

// awaitRemoteReplica returns nil once another node has an in-sync replica. It waits only while a
// resync is running.
func (s *Server) awaitRemoteReplica(ctx context.Context, id block.VolumeID) error {
	for {
		all := s.manager.Status()
		i := slices.IndexFunc(all, func(v core.VolumeStatus) bool { return v.ID == id })
		if i < 0 {
			return nil // it is not served here any more
		}
		remote := s.remoteReplicas(all[i])
		has := func(state core.ReportedState) bool {
			return slices.ContainsFunc(remote, func(m core.ReplicaStatus) bool { return m.State == state })
		}
		switch {
		case has(core.StateIn), len(all[i].Replicas) == 0:
			return nil
		case !has(core.StateResyncing):
			return fmt.Errorf("%w: no other server has an in-sync replica", block.ErrPrecondition)
		}
		if wait.Sleep(ctx, handoverPollInterval); ctx.Err() != nil {
			return fmt.Errorf("%w: no other replica finished its resync in time", block.ErrUnavailable)
		}
	}
}

// reportUnserved records an event that names the volumes that could not be handed over.
func (p *controlPlane) reportUnserved(ctx context.Context, names []string) {
	if len(names) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, handoverTimeout)
	defer cancel()
	slices.Sort(names)
	list := text.FirstFew(names, maxNamesInEvent)
	_, err := p.client.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{Type: "VolumesWait", Node: p.Node, Message: metapb.TruncateText(fmt.Sprintf(
		"the server of node %q is stopping and has the only in-sync replica of these volumes, which are unavailable until it restarts: %s", p.Node, list))}})
	if err != nil {
		p.log.Debug("event not reported", "event", "VolumesWait", "err", err)
	}
}
