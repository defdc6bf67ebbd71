package trust

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Port is a kind of connection that a server accepts.
type Port = metapb.PlainConnections_Port

// The ports. Relays share the TCP port of NBD. HTTP also serves the clients that it does not admit,
// so it is not among the ports that report plain connections.
const (
	Metadata = metapb.PlainConnections_METADATA
	Raft     = metapb.PlainConnections_RAFT
	Replica  = metapb.PlainConnections_REPLICA
	NBD      = metapb.PlainConnections_NBD
	Relay    = metapb.PlainConnections_RELAY
	HTTP     = metapb.PlainConnections_PORT_UNSPECIFIED
)

// portRules lists the roles that each port admits. The metadata service decides call by call.
var portRules = map[Port]struct {
	name  string
	roles []metapb.Identity_Role
}{
	Raft:    {"the Raft port", []metapb.Identity_Role{metapb.Identity_SERVER}},
	Replica: {"the replica port", []metapb.Identity_Role{metapb.Identity_SERVER}},
	Relay:   {"relaying", []metapb.Identity_Role{metapb.Identity_SERVER}},
	NBD:     {"NBD", []metapb.Identity_Role{metapb.Identity_SERVER, metapb.Identity_NODE, metapb.Identity_ADMIN}},
	HTTP: {"this page", []metapb.Identity_Role{
		metapb.Identity_SERVER, metapb.Identity_NODE, metapb.Identity_ADMIN, metapb.Identity_CONTROLLER, metapb.Identity_READ_ONLY,
	}},
}

// Policy returns the policy of one of the server's ports.
func (k *Keeper) Policy(port Port) socket.Policy { return policy{k, port} }

type policy struct {
	*Keeper
	port Port
}

// Admit implements socket.Policy.
func (p policy) Admit(state *tls.ConnectionState) error {
	if p.port == Metadata {
		return nil
	}
	rule := portRules[p.port]
	if state == nil {
		if t := p.Stored().GetTrust(); t.GetMode() < metapb.TLSMode_TLS_REQUIRED || p.port == NBD && t.GetPlainNbd() {
			return nil
		}
		return fmt.Errorf("%w: this cluster requires TLS for %s", block.ErrPermission, rule.name)
	}
	id, err := p.Identify(state)
	if err != nil && p.port == NBD {
		id, _, err = p.IdentifyNBD(state)
	}
	switch {
	case err != nil:
		return err
	case id == nil:
		return fmt.Errorf("%w: %s requires a client certificate, but no certificate was presented", block.ErrPermission, rule.name)
	case !slices.Contains(rule.roles, id.GetRole()):
		return fmt.Errorf("%w: the role of %s may not use %s", block.ErrPermission, id.Text(), rule.name)
	}
	return nil
}

// ServerTLS implements socket.Policy. The handshake proves that the client has the key of its
// certificate. Admit checks the certificate, so that the port can tell the client the reason.
func (p policy) ServerTLS() *tls.Config {
	v := p.view.Load()
	if v.own == nil {
		return nil
	}
	config := &tls.Config{
		MinVersion: tls.VersionTLS13, ClientAuth: tls.RequestClientCert, DynamicRecordSizingDisabled: true,
		SessionTicketsDisabled: true, // the kernel's NBD driver fails on any record that is not data
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			// `gabion attach` gives qemu and libnbd the cluster CA, and cannot choose their name.
			clusterOnly := hello.ServerName == pki.ServerName || p.port == NBD && hello.ServerName != pki.ExternalServerName
			return v.present(!clusterOnly), nil
		},
		VerifyConnection: func(s tls.ConnectionState) error {
			p.awaitRegistration(s.PeerCertificates)
			return nil
		},
	}
	if p.port == Metadata {
		config.NextProtos = []string{"h2"}
	}
	if v.external != nil { // tells other servers that they can present their external certificate
		config.ClientCAs = pki.Pool(slices.Concat(v.own.CAs, v.external.CAs))
	}
	return config
}

// ClientTLS implements socket.DialPolicy, for connections to other servers.
func (k *Keeper) ClientTLS() (*tls.Config, error) {
	v := k.view.Load()
	if v.mode() < metapb.TLSMode_TLS_OPTIONAL {
		return nil, nil
	}
	config := pki.DialTLS(pki.ServerName, k.verifyServer)
	if v.external != nil && !expired(v.external) {
		config.ServerName = pki.ExternalServerName
	}
	config.GetClientCertificate = func(r *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return v.present(len(r.AcceptableCAs) > 0 && r.SupportsCertificate(v.present(true)) == nil), nil
	}
	return config, nil
}

// present returns the external certificate if it is wanted and valid, or else the cluster CA's.
func (v *view) present(external bool) *tls.Certificate {
	if external && v.external != nil && !expired(v.external) {
		return v.external.Certificate()
	}
	return v.own.Certificate()
}

func (k *Keeper) verifyServer(chain []*x509.Certificate) error {
	if err := pki.VerifyServer(chain, k.view.Load().issuersOf(chain[0])); err != nil {
		return err
	}
	k.awaitRegistration(chain)
	_, err := k.view.Load().holderOf(chain[0])
	return err
}

// Identify returns the identity of a TLS peer, or nil if it has no certificate. It verifies a
// connection's chain until that succeeds once, and checks at every call that the peer has not been
// revoked.
func (k *Keeper) Identify(state *tls.ConnectionState) (*metapb.Identity, error) {
	if state == nil || len(state.PeerCertificates) == 0 {
		return nil, nil
	}
	v, chain := k.view.Load(), state.PeerCertificates
	k.verdicts.Lock()
	verified := len(state.VerifiedChains) > 0
	k.verdicts.Unlock()
	if !verified {
		if _, err := pki.Verify(chain, v.issuersOf(chain[0]), x509.ExtKeyUsageClientAuth); err != nil {
			return nil, err
		}
		k.markVerified(state)
	}
	return v.holderOf(chain[0])
}

// markVerified lets a connection outlive its certificate and its CA.
func (k *Keeper) markVerified(state *tls.ConnectionState) {
	k.verdicts.Lock()
	defer k.verdicts.Unlock()
	state.VerifiedChains = [][]*x509.Certificate{state.PeerCertificates}
}

// issuersOf returns the CAs that may vouch for a certificate. It splits certificates as holderOf
// does, so that the cluster CA's key cannot sign one that passes as external.
func (v *view) issuersOf(leaf *x509.Certificate) []*x509.Certificate {
	credentials := v.external
	if pki.Managed(leaf) {
		credentials = v.own
	}
	if credentials == nil {
		return nil
	}
	return credentials.CAs
}

// holderOf returns the identity of a verified certificate, unless it is locked out.
func (v *view) holderOf(leaf *x509.Certificate) (*metapb.Identity, error) {
	id, err := pki.IdentityOf(leaf)
	switch {
	case err != nil:
		return nil, err
	case pki.Managed(leaf) && v.registered(leaf, id):
		return id, nil
	case v.revoked(id) && id.GetRole() == metapb.Identity_SERVER:
		remedy := "run `gabion credentials revoke " + text.ShellWord(id.Text()) + " --undo`"
		if pki.Managed(leaf) {
			remedy = "start it with a new join token"
		}
		err := fmt.Errorf("%w: %s was removed from the cluster, and its certificate is revoked: to admit it again, %s", block.ErrPermission, id.Text(), remedy)
		return nil, metapb.WithDetail(err, detail.Removed, id.Text())
	case v.revoked(id):
		return nil, fmt.Errorf("%w: the credentials of %s were revoked", block.ErrPermission, id.Text())
	case pki.Managed(leaf):
		return nil, fmt.Errorf("%w: the key of %s is not registered: it has expired, or was revoked or replaced", block.ErrPermission, id.Text())
	}
	return id, nil
}

func (v *view) registered(leaf *x509.Certificate, id *metapb.Identity) bool {
	return id.Equal(v.holders[string(pki.Fingerprint(leaf.RawSubjectPublicKeyInfo))].GetIdentity())
}

// SaysRemoved reports whether err is another server's refusal of a node that was removed.
func SaysRemoved(err error, node string) bool {
	return metapb.DetailOf(err, detail.Removed) == "server:"+node
}

func (v *view) revoked(id *metapb.Identity) bool {
	return slices.ContainsFunc(v.state.GetRevoked(), id.Equal)
}

// registrationLag is how long a follower may take to learn of a key that the leader has registered.
const registrationLag = time.Second

// awaitRegistration delays a handshake briefly if the peer's certificate is valid and its key is
// not known yet.
func (k *Keeper) awaitRegistration(chain []*x509.Certificate) {
	if len(chain) == 0 || !pki.Managed(chain[0]) {
		return
	}
	for late := time.After(registrationLag); ; {
		v := k.view.Load()
		if _, err := v.holderOf(chain[0]); err == nil {
			return
		}
		if id, err := pki.Verify(chain, v.own.CAs, x509.ExtKeyUsageClientAuth); err != nil || v.revoked(id) {
			return
		}
		select {
		case <-v.replaced:
		case <-late:
			return
		}
	}
}

// IdentifyNBD is Identify for the NBD port. It also accepts an expired certificate of a node, because
// qemu reads its credentials only at its start. If the certificate has expired, the caller must confine
// the client to the attachments of that time. See "Attachments outlive certificates" in DESIGN.md.
func (k *Keeper) IdentifyNBD(state *tls.ConnectionState) (id *metapb.Identity, expired time.Time, err error) {
	if state != nil && len(state.PeerCertificates) > 0 {
		if leaf := state.PeerCertificates[0]; time.Now().After(leaf.NotAfter) {
			if expired = leaf.NotAfter; k.view.Load().issuedToNode(leaf) {
				k.markVerified(state)
			}
		}
	}
	id, err = k.Identify(state)
	return id, expired, err
}

// issuedToNode reports whether a trusted cluster CA has signed a certificate for the role node.
func (v *view) issuedToNode(leaf *x509.Certificate) bool {
	id, err := pki.IdentityOf(leaf)
	return err == nil && id.GetRole() == metapb.Identity_NODE && pki.Managed(leaf) &&
		slices.ContainsFunc(v.own.CAs, func(ca *x509.Certificate) bool { return leaf.CheckSignatureFrom(ca) == nil })
}
