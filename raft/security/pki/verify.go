package pki

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// ServerName is in every server certificate of a cluster CA. A client that sends it asks for
	// that certificate, even if the server also has an external one.
	ServerName = "cluster.gabion.internal"
	// ExternalServerName asks for the external certificate, which need not contain this name.
	ExternalServerName = "external.gabion.internal"

	rolePrefix = "gabion:"
)

// IdentityOf returns the identity that a certificate claims.
func IdentityOf(c *x509.Certificate) (*metapb.Identity, error) {
	var roles []string
	for _, unit := range c.Subject.OrganizationalUnit {
		if role, ok := strings.CutPrefix(unit, rolePrefix); ok && !strings.Contains(role, ":") {
			roles = append(roles, role)
		}
	}
	if len(roles) == 1 {
		if id, err := metapb.ParseIdentity(roles[0] + ":" + c.Subject.CommonName); err == nil {
			return id, nil
		}
	}
	return nil, fmt.Errorf("%w: the certificate %.100q has no Gabion identity: it needs a common name and one organizational unit gabion:ROLE, such as gabion:server",
		block.ErrPermission, c.Subject)
}

// Managed reports whether a certificate names a cluster CA as its issuer. This proves nothing.
func Managed(c *x509.Certificate) bool { return slices.Contains(c.Issuer.Organization, caOrganization) }

// Pool returns a pool of exactly these certificates.
func Pool(certificates []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, c := range certificates {
		pool.AddCert(c)
	}
	return pool
}

// Verify checks a peer's chain against trusted CAs, and returns its identity or ErrPermission.
func Verify(chain, cas []*x509.Certificate, usage x509.ExtKeyUsage) (*metapb.Identity, error) {
	if len(chain) == 0 {
		return nil, fmt.Errorf("%w: no certificate was presented", block.ErrPermission)
	}
	leaf := chain[0]
	id, err := IdentityOf(leaf)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	_, err = leaf.Verify(x509.VerifyOptions{Roots: Pool(cas), Intermediates: Pool(chain[1:]), KeyUsages: []x509.ExtKeyUsage{usage}, CurrentTime: now})
	var problem string
	switch {
	case err == nil:
		return id, nil
	case now.After(leaf.NotAfter):
		problem = "expired at " + leaf.NotAfter.Format(time.RFC3339)
	case now.Before(leaf.NotBefore):
		problem = "is not valid before " + leaf.NotBefore.Format(time.RFC3339) + ": check the clocks"
	case errors.As(err, new(x509.UnknownAuthorityError)):
		problem = "is signed by an unknown authority: the two sides belong to different clusters, or one missed a CA rotation"
	default:
		problem = "is not usable: " + err.Error()
	}
	return nil, fmt.Errorf("%w: the certificate of %s %s", block.ErrPermission, id.Text(), problem)
}

// VerifyServer checks that a chain belongs to a server, whatever its host name.
func VerifyServer(chain, cas []*x509.Certificate) error {
	id, err := Verify(chain, cas, x509.ExtKeyUsageServerAuth)
	if err == nil && id.GetRole() != metapb.Identity_SERVER {
		return fmt.Errorf("%w: the peer is %s, not a server", block.ErrPermission, id.Text())
	}
	return err
}

// DialTLS returns a client configuration without a certificate, which trusts the chains that verify
// accepts.
func DialTLS(serverName string, verify func(chain []*x509.Certificate) error) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, ServerName: serverName, DynamicRecordSizingDisabled: true,
		InsecureSkipVerify: true, // replaced by VerifyConnection, which checks the role instead of the host
		VerifyConnection:   func(s tls.ConnectionState) error { return verify(s.PeerCertificates) },
	}
}

// AnonymousTLS returns a client configuration without a certificate, for the servers of some CAs.
func AnonymousTLS(cas []*x509.Certificate) *tls.Config {
	name := ExternalServerName
	if slices.ContainsFunc(cas, Managed) {
		name = ServerName
	}
	return DialTLS(name, func(chain []*x509.Certificate) error { return VerifyServer(chain, cas) })
}
