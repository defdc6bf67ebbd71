package trust

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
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
