package service

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

var errNoAuthority = fmt.Errorf("%w: this server runs without support for TLS", block.ErrUnsupported)

// secured is like cluster, but requires TLS to be enabled.
func (s *Service) secured(ctx context.Context) (*metadata.View, error) {
	v, err := s.cluster(ctx)
	switch {
	case err != nil:
		return nil, err
	case v.Security() == nil:
		return nil, metadata.ErrTLSOff
	case s.config.Authority == nil:
		return nil, errNoAuthority
	}
	return v, nil
}

// storedSecurity returns the state that this server uses, or nil while TLS is off.
func (s *Service) storedSecurity() *metapb.Security {
	if s.config.Authority == nil {
		return nil
	}
	return s.config.Authority.Stored()
}

// newestTrust prefers the stored state while it is ahead of the log: at bootstrap, during a replay,
// and on a server that is joining.
func (s *Service) newestTrust(v *metadata.View) *metapb.Trust {
	if stored := s.storedSecurity(); stored.GetVersion() > v.Security().GetVersion() {
		return stored.GetTrust()
	}
	return v.Security().GetTrust()
}

func (s *Service) proposeSecurity(ctx context.Context, c *metapb.SecurityCommand) error {
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Security{Security: c}})
	return err
}

// changeSecurity commits a command and gives the servers time to adopt the result, so that the
// caller's next connection finds it in effect.
func (s *Service) changeSecurity(ctx context.Context, c *metapb.SecurityCommand) (*metapb.Security, error) {
	if err := s.proposeSecurity(ctx, c); err != nil {
		return nil, err
	}
	v := s.machine.View()
	s.awaitAdoption(ctx, v)
	return v.Security(), nil
}

// GetTLS implements the API.
func (s *Service) GetTLS(ctx context.Context, _ *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	public := proto.CloneOf(v.Security())
	for _, c := range public.GetCredentials() {
		c.SealedCaKey = nil
	}
	for _, t := range public.GetTokens() {
		t.Digest = nil
	}
	return &metapb.GetTLSResponse{Security: public, Servers: s.survey(ctx, v.Nodes(), 0)}, nil
}

// tlsConditions reports an unfinished switch to TLS, and a CA rotation that takes long. Each server
// reports the mode off itself, since only it knows whether that was intended.
func (s *Service) tlsConditions(v *metadata.View) (list []*metapb.Condition) {
	warn := func(problem, remedy string) {
		list = append(list, condition(metapb.Condition_WARNING, "cluster", problem, remedy))
	}
	switch v.TLSSettings().GetMode() {
	case metapb.TLSMode_TLS_PREPARING:
		warn("TLS is not in use yet: a server has not stored the cluster CA.", "Start or remove the servers that `gabion tls status` shows as behind.")
	case metapb.TLSMode_TLS_OPTIONAL:
		warn("TLS is optional, so the servers still accept clients without credentials.", "Give every client credentials, then run `gabion tls require`.")
	}
	if age := s.rotationAge(v.Security()); v.RotatingCA() && age >= rotationOverdue {
		problem := fmt.Sprintf("The CA rotation that started %v ago still waits for ", age.Round(time.Minute))
		if clients := s.awaitedClients(v.Security()); len(clients) > 0 {
			warn(problem+firstFew(clients)+".", "Run `gabion credentials renew` with those credentials, revoke them, or run `gabion tls rotate-ca --force`.")
		} else {
			warn(problem+"a server.", "Start or remove the servers that `gabion tls status` shows as behind.")
		}
	}
	return list
}
