package service

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// ConfigureTLS implements the API.
func (s *Service) ConfigureTLS(ctx context.Context, in *metapb.ConfigureTLSRequest) (*metapb.Trust, error) {
	if mode := in.GetMode(); in.Mode != nil && mode != metapb.TLSMode_TLS_OPTIONAL && mode != metapb.TLSMode_TLS_REQUIRED {
		return nil, fmt.Errorf("%w: the TLS mode can be set to optional or required, not to %s", block.ErrInvalid, mode.Text())
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	prepare := s.settingsCommand
	if v.Security() == nil {
		prepare = s.enableCommand
	}
	command, err := prepare(ctx, v, in)
	if err != nil {
		return nil, err
	}
	state, err := s.changeSecurity(ctx, command)
	return state.GetTrust(), err
}

// requestedSettings returns the current settings with the request's changes.
func requestedSettings(v *metadata.View, in *metapb.ConfigureTLSRequest) *metapb.SecurityCommand_Settings {
	to := v.TLSSettings()
	if in.GetMode() == metapb.TLSMode_TLS_OPTIONAL && to.Mode < metapb.TLSMode_TLS_OPTIONAL {
		to.Mode = metapb.TLSMode_TLS_PREPARING // the leader takes the next step
	} else if in.Mode != nil {
		to.Mode = in.GetMode()
	}
	if in.PlainNbd != nil {
		to.PlainNbd = in.GetPlainNbd()
	}
	to.CertificateLifetime = cmp.Or(to.CertificateLifetime, int64(metapb.DefaultCertificateLifetime))
	if in.CertificateLifetime != nil {
		to.CertificateLifetime = in.GetCertificateLifetime()
	}
	return to
}

// enableCommand collects the keys of all servers and creates the CA.
func (s *Service) enableCommand(ctx context.Context, v *metadata.View, in *metapb.ConfigureTLSRequest) (*metapb.SecurityCommand, error) {
	switch {
	case in.GetMode() != metapb.TLSMode_TLS_OPTIONAL:
		return nil, metadata.ErrTLSOff
	case s.config.Authority == nil:
		return nil, errNoAuthority
	case v.CommonLevel() < metadata.LevelSecurity:
		return nil, fmt.Errorf("%w: TLS needs feature level %d, but the cluster is at %d: upgrade all servers first",
			block.ErrPrecondition, metadata.LevelSecurity, v.CommonLevel())
	}
	servers := s.survey(ctx, v.Nodes(), 0)
	if err := checkAnswered(servers); err != nil {
		return nil, err
	}
	to := requestedSettings(v, in)
	first := &metapb.Security{Trust: &metapb.Trust{Mode: to.Mode, PlainNbd: to.PlainNbd}, CertificateLifetime: to.CertificateLifetime}
	for _, server := range servers {
		first.Credentials = append(first.Credentials, &metapb.Credential{
			Identity:    &metapb.Identity{Role: metapb.Identity_SERVER, Name: server.GetNode()},
			Fingerprint: sha256Of(server.GetPublicKey()), SealingKey: server.GetSealingKey(),
		})
	}
	first, err := s.config.Authority.NewCA(first)
	if err != nil {
		return nil, err
	}
	first.Version = 1
	return &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Enable{Enable: first}}, nil
}

func (s *Service) settingsCommand(ctx context.Context, v *metadata.View, in *metapb.ConfigureTLSRequest) (*metapb.SecurityCommand, error) {
	const required = metapb.TLSMode_TLS_REQUIRED
	from, to := v.TLSSettings(), requestedSettings(v, in)
	if from.Mode == required && !callerOf(ctx).TLS { // admitted just before the mode changed
		return nil, fmt.Errorf("%w: this cluster requires TLS: use an admin's credentials", block.ErrPermission)
	}
	disconnects := to.Mode == required && (from.Mode != required || from.PlainNbd && !to.PlainNbd)
	if disconnects && !in.GetForce() {
		servers := s.survey(ctx, v.Nodes(), v.Security().GetVersion())
		if err := cmp.Or(checkAnswered(servers), checkNoPlain(servers, to.PlainNbd)); err != nil {
			return nil, fmt.Errorf("%w; or use --force, which disconnects plain clients", err)
		}
	}
	return setTLS(from, to), nil
}

func setTLS(from, to *metapb.SecurityCommand_Settings) *metapb.SecurityCommand {
	return &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Set{Set: &metapb.SecurityCommand_SetTLS{From: from, To: to}}}
}

// checkNoPlain returns an error that names the connections which the mode required would close.
func checkNoPlain(servers []*metapb.ServerTLS, plainNBD bool) error {
	var open []string
	for _, server := range servers {
		for _, p := range server.GetPlain() {
			if p.GetCount() > 0 && (!plainNBD || p.GetPort() != metapb.PlainConnections_NBD) {
				open = append(open, fmt.Sprintf("%d to the %s port of node %q (from %s)",
					p.GetCount(), strings.ToLower(p.GetPort().String()), server.GetNode(), firstFew(p.GetHosts())))
			}
		}
	}
	if open == nil {
		return nil
	}
	return fmt.Errorf("%w: connections without TLS are still open: %s: reconnect those clients with credentials", block.ErrInUse, firstFew(open))
}
