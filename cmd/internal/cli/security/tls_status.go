package security

import (
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/view"
)

type (
	tlsView struct {
		Mode       string          `json:"mode"`
		PlainNBD   bool            `json:"plain_nbd"`
		Lifetime   int64           `json:"certificate_lifetime_seconds,omitempty"`
		CA         string          `json:"ca,omitempty"` // the SHA-256 of its public key
		Rotation   *rotationView   `json:"rotation,omitempty"`
		JoinTokens int64           `json:"join_tokens"` // not expired
		Servers    []serverTLSView `json:"servers"`

		trust *metapb.Trust
	}
	// rotationView is a CA rotation that is in progress.
	rotationView struct {
		PreviousCA string    `json:"previous_ca"`
		StartedAt  time.Time `json:"started_at"`
		Outdated   []string  `json:"outdated,omitempty"` // the clients that must renew
	}
	serverTLSView struct {
		Node      string      `json:"node"`
		Current   bool        `json:"current"` // it uses the latest settings
		ExpiresAt time.Time   `json:"expires_at,omitzero"`
		Plain     []plainView `json:"plain_connections"`
		Problem   string      `json:"problem,omitempty"` // why it did not answer
	}
	plainView struct {
		Port  string   `json:"port"`
		Count int64    `json:"count"`
		Hosts []string `json:"hosts,omitempty"` // a few of them
	}
)

func tlsStatusCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show the TLS settings, and each server's certificate and plain connections", Args: cobra.NoArgs,
		RunE: a.CallAction(metapb.MetadataClient.GetTLS, func(_ context.Context, _ *client.Client, r *metapb.GetTLSResponse) error {
			v := viewTLS(r)
			return a.Print(v, func(t *app.Table) { showTLS(t, v) })
		}),
	}
}

func viewTLS(r *metapb.GetTLSResponse) tlsView {
	s := r.GetSecurity()
	v := tlsView{
		Mode: s.GetTrust().GetMode().Text(), PlainNBD: s.GetTrust().GetPlainNbd(), CA: caFingerprint(s.GetTrust().GetCa()),
		Lifetime: s.GetCertificateLifetime() / int64(time.Second), Rotation: viewRotation(s), trust: s.GetTrust(),
	}
	for _, token := range s.GetTokens() {
		if time.Now().Before(view.Time(token.GetExpiresAt())) {
			v.JoinTokens++
		}
	}
	v.Servers = view.All(func(n *metapb.ServerTLS) serverTLSView {
		plain := slices.DeleteFunc(view.All(viewPlain, n.GetPlain()), func(p plainView) bool { return p.Count == 0 })
		return serverTLSView{n.GetNode(), n.GetProblem() == "" && n.GetVersion() >= s.GetVersion(), view.Time(n.GetExpiresAt()), plain, n.GetProblem()}
	}, r.GetServers())
	return v
}

func viewRotation(s *metapb.Security) *rotationView {
	if len(s.GetTrust().GetPreviousCa()) == 0 {
		return nil
	}
	var outdated []string
	for _, c := range view.All(viewCredential, s.GetCredentials()) {
		if c.State == stateOutdated && !s.GetRotationForced() {
			outdated = append(outdated, c.Identity)
		}
	}
	slices.Sort(outdated)
	return &rotationView{caFingerprint(s.GetTrust().GetPreviousCa()), view.Time(s.GetRotatedAt()), slices.Compact(outdated)}
}

func viewPlain(p *metapb.PlainConnections) plainView {
	return plainView{strings.ToLower(p.GetPort().String()), p.GetCount(), p.GetHosts()}
}

func (p plainView) String() string {
	return fmt.Sprintf("%d %s from %s", p.Count, p.Port, strings.Join(p.Hosts, ", "))
}

// caFingerprint returns "" if there is no CA.
func caFingerprint(der []byte) string {
	ca, err := x509.ParseCertificate(der)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", pki.Fingerprint(ca.RawSubjectPublicKeyInfo))
}

var modeMeanings = map[metapb.TLSMode]string{
	metapb.TLSMode_TLS_OFF:       ": connections are neither encrypted nor authenticated; `gabion tls enable` turns it on",
	metapb.TLSMode_TLS_PREPARING: ": the servers are receiving the CA",
	metapb.TLSMode_TLS_OPTIONAL:  ": plain clients still have access to all volumes; give them credentials, then run `gabion tls require`",
}

func showMode(t *app.Table, v tlsView) { t.Line("TLS is " + v.Mode + modeMeanings[v.trust.GetMode()]) }

func showTLSSettings(t *app.Table, v tlsView) {
	t.Row("plain NBD", app.Choose(v.PlainNBD, "allowed", app.Choose(v.trust.GetMode() == metapb.TLSMode_TLS_REQUIRED, "refused", "allowed until TLS is required")))
	t.Row("certificate lifetime", units.FormatDuration(time.Duration(v.Lifetime)*time.Second))
}

func showTLS(t *app.Table, v tlsView) {
	showMode(t, v)
	if v.trust.GetMode() == metapb.TLSMode_TLS_OFF {
		return
	}
	t.Line("")
	showTLSSettings(t, v)
	t.Row("join tokens", fmt.Sprint(v.JoinTokens))
	t.Row("CA", fmt.Sprintf("%.16s", v.CA))
	if r := v.Rotation; r != nil {
		t.Row("rotation", fmt.Sprintf("started %s ago; %s", app.Age(r.StartedAt), strings.Join(v.awaitedByRotation(), "; ")))
	}
	t.Line("")
	t.Row("SERVER", "STATE", "EXPIRES", "PLAIN CONNECTIONS")
	for _, s := range v.Servers {
		if s.Problem != "" {
			t.Row(s.Node, "unreachable", "", "unknown: "+s.Problem)
		} else {
			t.Row(s.Node, app.Choose(s.Current, "current", "behind"), app.LocalTime(s.ExpiresAt), strings.Join(view.All(plainView.String, s.Plain), "; "))
		}
	}
}
