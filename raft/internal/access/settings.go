package access

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ConfigureTLS implements the API.
func (m *Manager) ConfigureTLS(ctx context.Context, in *metapb.ConfigureTLSRequest) (*metapb.Trust, error) {
	if mode := in.GetMode(); in.Mode != nil && mode != metapb.TLSMode_TLS_OPTIONAL && mode != metapb.TLSMode_TLS_REQUIRED {
		return nil, fmt.Errorf("%w: the TLS mode can be set to optional or required, not to %s", block.ErrInvalid, mode.Text())
	}
	v, err := m.Cluster(ctx)
	if err != nil {
		return nil, err
	}
	prepare := m.settingsCommand
	if v.Security() == nil {
		prepare = m.enableCommand
	}
	command, err := prepare(ctx, v, in)
	if err != nil {
		return nil, err
	}
	state, err := m.changeSecurity(ctx, command)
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
func (m *Manager) enableCommand(ctx context.Context, v *metadata.View, in *metapb.ConfigureTLSRequest) (*metapb.SecurityCommand, error) {
	if in.GetMode() != metapb.TLSMode_TLS_OPTIONAL {
		return nil, metadata.ErrTLSOff
	}
	servers := m.survey(ctx, v.Nodes(), 0)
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
	first, err := m.Authority.NewCA(first)
	if err != nil {
		return nil, err
	}
	first.Version = 1
	return &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Enable{Enable: first}}, nil
}

func (m *Manager) settingsCommand(ctx context.Context, v *metadata.View, in *metapb.ConfigureTLSRequest) (*metapb.SecurityCommand, error) {
	const required = metapb.TLSMode_TLS_REQUIRED
	from, to := v.TLSSettings(), requestedSettings(v, in)
	if from.Mode == required && !CallOf(ctx).Caller.TLS { // admitted just before the mode changed
		return nil, fmt.Errorf("%w: this cluster requires TLS: use an admin's credentials", block.ErrPermission)
	}
	disconnects := to.Mode == required && (from.Mode != required || from.PlainNbd && !to.PlainNbd)
	if disconnects && !in.GetForce() {
		servers := m.survey(ctx, v.Nodes(), v.Security().GetVersion())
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
					p.GetCount(), strings.ToLower(p.GetPort().String()), server.GetNode(), text.FirstFew(p.GetHosts(), itemsNamed)))
			}
		}
	}
	if open == nil {
		return nil
	}
	return fmt.Errorf("%w: connections without TLS are still open: %s: reconnect those clients with credentials", block.ErrInUse, text.FirstFew(open, itemsNamed))
}

const (
	// rotationGrace is how long the previous CA stays trusted after its last certificate was
	// replaced, so that handshakes and joins in flight can finish.
	rotationGrace = 10 * time.Second
	// kubernetesWait is how long a rotation waits for clients that can enroll again.
	kubernetesWait = 5 * time.Minute
)

// RotateCA implements the API.
func (m *Manager) RotateCA(ctx context.Context, in *metapb.RotateCARequest) (*metapb.Trust, error) {
	v, err := m.secured(ctx)
	if err != nil {
		return nil, err
	}
	trust := v.Security().GetTrust()
	current, previous := bytes.Equal(in.GetCa(), trust.GetCa()), bytes.Equal(in.GetCa(), trust.GetPreviousCa())
	command := &metapb.SecurityCommand{Ca: trust.GetCa()}
	switch {
	case len(in.GetCa()) == 0:
		return nil, fmt.Errorf("%w: the request must name the CA to replace", block.ErrInvalid)
	case v.RotatingCA() && in.GetForce() && (current || previous):
		command.Kind = &metapb.SecurityCommand_ForceRotation_{ForceRotation: &metapb.SecurityCommand_ForceRotation{}}
	case current:
		next, err := m.Authority.NewCA(v.Security())
		if err != nil {
			return nil, err
		}
		command.Kind = &metapb.SecurityCommand_StartRotation_{StartRotation: rotationTo(next, in.GetForce())}
	default:
		return trust, nil
	}
	state, err := m.changeSecurity(ctx, command)
	return state.GetTrust(), err
}

func rotationTo(next *metapb.Security, force bool) *metapb.SecurityCommand_StartRotation {
	start := &metapb.SecurityCommand_StartRotation{Ca: next.GetTrust().GetCa(), CrossCertificate: next.GetTrust().GetCrossCertificate(), Force: force}
	for _, c := range next.GetCredentials() {
		if !isClient(c) {
			start.Servers = append(start.Servers, &metapb.Credential{Fingerprint: c.GetFingerprint(), SealingKey: c.GetSealingKey(), SealedCaKey: c.GetSealedCaKey()})
		}
	}
	return start
}

// AwaitedClients returns the identities of the clients that delay the end of a rotation.
func AwaitedClients(state *metapb.Security, now time.Time) (names []string) {
	if state.GetRotationForced() {
		return nil
	}
	young := now.Sub(time.Unix(0, state.GetRotatedAt())) < kubernetesWait
	for _, c := range state.GetCredentials() {
		if isClient(c) && c.GetOutdated() && c.GetExpiresAt() > now.UnixNano() && (young || !c.GetKubernetes()) {
			names = append(names, c.GetIdentity().Text())
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

const (
	// LoopEvery is the period of a Loop.
	LoopEvery = time.Second
	// expiredKeyRetention is how long a client's key outlives its certificate. Deleting the key
	// closes the client's connections, which expiry alone does not.
	expiredKeyRetention = 30 * 24 * time.Hour
)

// Loop completes the switch to TLS and CA rotations,
// and deletes expired tokens and keys.
type Loop struct {
	*Manager
	readyCA []byte    // the new CA, once no server or awaited client needs the previous one
	readyAt time.Time // when this server first saw that
}

// Round is to be called while this server leads.
func (l *Loop) Round(ctx context.Context) error {
	v := l.View()
	if v.Security() == nil {
		return nil
	}
	return errors.Join(l.finishPreparing(ctx, v), l.finishRotation(ctx, v), l.prune(ctx))
}

// adoptedByAll reports whether every server uses the security state of v, or a later one.
func (l *Loop) adoptedByAll(ctx context.Context, v *metadata.View) bool {
	return checkAnswered(l.survey(ctx, v.Nodes(), v.Security().GetVersion())) == nil
}

func (l *Loop) finishPreparing(ctx context.Context, v *metadata.View) error {
	to := v.TLSSettings()
	if to.Mode != metapb.TLSMode_TLS_PREPARING || !l.adoptedByAll(ctx, v) {
		return nil
	}
	to.Mode = metapb.TLSMode_TLS_OPTIONAL
	return l.proposeSecurity(ctx, setTLS(v.TLSSettings(), to))
}

func (l *Loop) finishRotation(ctx context.Context, v *metadata.View) error {
	if !v.RotatingCA() || len(AwaitedClients(v.Security(), l.Clock())) > 0 || !l.adoptedByAll(ctx, v) {
		l.readyCA = nil
		return nil
	}
	ca, now := v.Security().GetTrust().GetCa(), l.Clock()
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
func (l *Loop) prune(ctx context.Context) error {
	now := l.Clock()
	return l.proposeSecurity(ctx, &metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Prune_{Prune: &metapb.SecurityCommand_Prune{
		Joins: now.UnixNano(), Clients: now.Add(-expiredKeyRetention).UnixNano(),
	}}})
}
