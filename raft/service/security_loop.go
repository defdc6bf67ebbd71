package service

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	securityEvery = time.Second
	// expiredKeyRetention is how long a client's key outlives its certificate. Deleting the key
	// closes the client's connections, which expiry alone does not.
	expiredKeyRetention = 30 * 24 * time.Hour
)

// securityLoop is the leader's background task that completes the switch to TLS and CA rotations,
// and deletes expired tokens and keys.
type securityLoop struct {
	*Service
	readyCA []byte    // the new CA, once no server or awaited client needs the previous one
	readyAt time.Time // when this server first saw that
}

// maintainSecurity runs a securityLoop while this server leads.
func (s *Service) maintainSecurity() {
	l := &securityLoop{Service: s}
	s.whileLeading(securityEvery, func(uint64) {
		s.logRetry("cannot update the TLS state; retrying", l.round())
	})
}

func (l *securityLoop) round() error {
	v := l.machine.View()
	if v.Security() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(l.life, defaultDeadline)
	defer cancel()
	return errors.Join(l.finishPreparing(ctx, v), l.finishRotation(ctx, v), l.prune(ctx))
}

// adoptedByAll reports whether every server uses the security state of v, or a later one.
func (l *securityLoop) adoptedByAll(ctx context.Context, v *metadata.View) bool {
	return checkAnswered(l.survey(ctx, v.Nodes(), v.Security().GetVersion())) == nil
}

func (l *securityLoop) finishPreparing(ctx context.Context, v *metadata.View) error {
	to := v.TLSSettings()
	if to.Mode != metapb.TLSMode_TLS_PREPARING || !l.adoptedByAll(ctx, v) {
		return nil
	}
	to.Mode = metapb.TLSMode_TLS_OPTIONAL
	return l.proposeSecurity(ctx, setTLS(v.TLSSettings(), to))
}

func (l *securityLoop) finishRotation(ctx context.Context, v *metadata.View) error {
	if !v.RotatingCA() || len(l.awaitedClients(v.Security())) > 0 || !l.adoptedByAll(ctx, v) {
		l.readyCA = nil
		return nil
	}
	ca, now := v.Security().GetTrust().GetCa(), l.config.Clock()
	if !bytes.Equal(l.readyCA, ca) {
		l.readyCA, l.readyAt = ca, now
	}
	if now.Sub(l.readyAt) < rotationGrace {
		return nil
	}
	finish := &metapb.SecurityCommand_FinishRotation{Now: now.UnixNano()}
	for _, n := range v.Nodes() {
		finish.Nodes = append(finish.Nodes, n.GetName())
	}
	return l.proposeSecurity(ctx, &metapb.SecurityCommand{Ca: ca, Kind: &metapb.SecurityCommand_FinishRotation_{FinishRotation: finish}})
}

// prune writes a log entry only if something has expired.
func (l *securityLoop) prune(ctx context.Context) error {
	now := l.config.Clock()
	return l.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Prune_{Prune: &metapb.SecurityCommand_Prune{
		Joins: now.UnixNano(), Clients: now.Add(-expiredKeyRetention).UnixNano(),
	}}})
}
