package storagenode

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// This file implements the steps that load, create and follow the server's TLS state.

// tlsInterval is the interval between checks of the certificates and of the need to catch up.
const tlsInterval = time.Second

var guardedPorts = []trust.Port{trust.Metadata, trust.Raft, trust.Replica, trust.NBD, trust.Relay}

// loadTLS reads the stored TLS state, and refuses a server that would run without TLS although its
// flags do not allow that.
func (s *Server) loadTLS(context.Context) (err error) {
	s.trust, err = trust.New(trust.Config{
		Data: s.Data, Node: s.Node, Hosts: []string{s.Advertise, "localhost", "127.0.0.1", "::1"}, External: s.TLS.Dir, Log: s.log,
	})
	if err != nil {
		return fmt.Errorf("--tls-dir: %w", err)
	}
	if s.origin == consensus.Blank {
		if s.Join == "" || s.canEnroll() {
			return nil
		}
		return s.checkPlain()
	}
	err = s.trust.Load()
	s.tlsLost = errors.Is(err, trust.ErrStateLost)
	switch {
	case s.canEnroll() && (s.tlsLost || err == nil && s.joining()):
		return nil
	case err == nil && s.trust.Stored() == nil:
		return s.checkPlain()
	}
	return err
}

// checkPlain returns why this server must not run with TLS off.
func (s *Server) checkPlain() error {
	reason := "--listen " + s.Listen + " is reachable from other machines"
	if daemon.IsLoopback(s.Listen) {
		reason = "--tls or --tls-dir asks for TLS"
	}
	insecure := "--insecure"
	if s.TLS.Use == TLSOn {
		insecure += " instead of --tls on"
	}
	switch {
	case s.tlsLost:
		return trust.ErrStateLost
	case !s.expectsTLS():
		return nil
	case s.TLS.Use == TLSStored && (!s.joining() || s.KubeTrust.Enabled()): // the mode is known, not probed
		return nil
	case s.joining():
		return fmt.Errorf("%w: %s, so %s; or join a cluster without TLS with %s", block.ErrPrecondition, reason, s.tokenAdvice(), insecure)
	}
	return fmt.Errorf("%w: %s, but this cluster has no encryption or authentication: start with %s, then run `gabion tls enable`",
		block.ErrPrecondition, reason, insecure)
}

// startTLS creates the TLS state of a new cluster, and the guards of the ports.
func (s *Server) startTLS(context.Context) error {
	if s.origin == consensus.Blank && s.trust.Stored() == nil {
		err := s.trust.Discard()
		if err == nil && !s.joining() && !s.Insecure {
			err = s.trust.Bootstrap(s.TLS.PlainNBD, s.TLS.CertificateLifetime)
		}
		if err != nil {
			return err
		}
	}
	switch mode := s.trust.Mode(); {
	case mode != metapb.TLSMode_TLS_REQUIRED:
		s.log.Warn("insecure: any client that can reach these ports can read and change all data", "listen", s.Listen, "tls", mode.Text())
	case s.Insecure:
		s.log.Info("--insecure has no effect, because the cluster requires TLS")
	}
	s.guards = map[trust.Port]*socket.Guard{}
	for _, port := range guardedPorts {
		s.guards[port] = socket.NewGuard(s.trust.Policy(port), s.log)
	}
	http := s.trust.Policy(trust.HTTP)
	s.http.Authenticate(http.ServerTLS, http.Admit)
	s.registry.MustRegister(process.Collector(s.tlsMetrics))
	return nil
}

func (s *Server) stopTLS(context.Context) error {
	for _, g := range s.guards {
		g.Close()
	}
	return nil
}

// dial returns a client of some metadata servers, with this server's identity.
func (s *Server) dial(addresses ...string) (*client.Client, error) {
	return client.Dial(addresses, client.WithTLS(s.trust), client.InEpoch(s.epoch))
}

// serveLocalCLI tells the CLI on this machine where the server's credentials are.
func (s *Server) serveLocalCLI(ctx context.Context) {
	if s.listeners.local != nil {
		s.trust.ServeLocal(ctx, s.listeners.local)
	}
}

// followTLS adopts each replicated TLS state and renews the certificates. It stops a server whose
// key is no longer in that state.
func (s *Server) followTLS(ctx context.Context) {
	tick := time.NewTicker(tlsInterval)
	defer tick.Stop()
	warnings := rate.Sometimes{Interval: time.Minute}
	for {
		state, changed := s.machine.Security()
		err := s.trust.Adopt(state)
		if err == nil {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-tick.C:
				err = s.trust.Refresh()
			}
		}
		if errors.Is(err, trust.ErrNotStored) {
			warnings.Do(func() { s.log.Warn("cannot write to the data directory; retrying", "err", err) })
		} else if err != nil {
			s.group.Fail(err)
			return
		}
	}
}

// catchUpTLS fetches the TLS state from other servers while this one has no leader: it may be
// refusing a leader that joined while it was down.
func (s *Server) catchUpTLS(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, tlsInterval) {
		if s.trust.Mode() < metapb.TLSMode_TLS_OPTIONAL {
			continue
		}
		var err error
		if leader, _ := s.consensus.Leader(); leader != "" {
			err = s.rememberPeers()
		} else {
			err = s.askPeers(ctx)
		}
		if err != nil {
			s.log.Debug("cannot exchange the TLS state", "err", err)
		}
	}
}

// rememberPeers stores the servers' addresses, because a restarted server cannot read them from its
// log before it has a leader.
func (s *Server) rememberPeers() error {
	var addresses []string
	for _, n := range s.machine.View().Nodes() {
		if n.GetName() != s.Node {
			addresses = append(addresses, n.GetMetadataAddress())
		}
	}
	if addresses == nil {
		return nil
	}
	return s.trust.RememberPeers(addresses)
}

// askPeers asks all known servers at once, so that unreachable ones cause no delay.
func (s *Server) askPeers(ctx context.Context) error {
	addresses, err := s.trust.Peers()
	addresses = append(addresses, s.joinAddresses()...)
	slices.Sort(addresses)
	var calls errgroup.Group
	for _, address := range slices.Compact(addresses) {
		calls.Go(func() error { return s.contact(ctx, []string{address}, s.askPeer) })
	}
	return errors.Join(err, calls.Wait())
}

func (s *Server) askPeer(ctx context.Context, c *client.Client) error {
	r, err := c.GetServerTLS(ctx, &metapb.GetServerTLSRequest{KnownVersion: new(s.trust.Stored().GetVersion())})
	if err != nil {
		return err
	}
	return s.trust.Adopt(r.GetSecurity())
}
