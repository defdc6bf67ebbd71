package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const certificateBlock = "CERTIFICATE"

// Credentials are an identity's key and certificate, with the CAs that it trusts. They are
// immutable.
type Credentials struct {
	Identity *metapb.Identity
	Key      Key
	Chain    []*x509.Certificate // the identity's own certificate comes first
	CAs      []*x509.Certificate
}

// NewCredentials combines a key with the certificate that the cluster CA issued for it.
func NewCredentials(key Key, certificate []byte, trust *metapb.Trust) (*Credentials, error) {
	issuers := trust.GetCa()
	if len(trust.GetPreviousCa()) > 0 {
		issuers = slices.Concat(trust.GetCrossCertificate(), trust.GetPreviousCa())
	}
	chain, err := x509.ParseCertificates(slices.Concat(certificate, issuers))
	if err != nil {
		return nil, fmt.Errorf("%w: the issued certificate: %w", block.ErrInvalid, err)
	}
	cas, err := TrustedCAs(trust)
	if err != nil {
		return nil, err
	}
	return assemble(key, chain, cas)
}

// TrustedCAs returns the cluster CA, followed by the previous one during a rotation.
func TrustedCAs(trust *metapb.Trust) ([]*x509.Certificate, error) {
	cas, err := x509.ParseCertificates(slices.Concat(trust.GetCa(), trust.GetPreviousCa()))
	if err != nil || len(cas) == 0 {
		return nil, fmt.Errorf("%w: the cluster has no valid CA certificate", block.ErrInvalid)
	}
	return cas, nil
}

func assemble(key Key, chain, cas []*x509.Certificate) (*Credentials, error) {
	if !bytes.Equal(chain[0].RawSubjectPublicKeyInfo, key.PublicDER) {
		return nil, fmt.Errorf("%w: the certificate does not belong to the private key", block.ErrInvalid)
	}
	id, err := IdentityOf(chain[0])
	if err != nil {
		return nil, err
	}
	return &Credentials{Identity: id, Key: key, Chain: chain, CAs: cas}, nil
}

// Leaf returns the identity's own certificate.
func (c *Credentials) Leaf() *x509.Certificate { return c.Chain[0] }

// Certificate returns the key and chain for a handshake.
func (c *Credentials) Certificate() *tls.Certificate {
	t := &tls.Certificate{PrivateKey: c.Key.Signer, Leaf: c.Leaf()}
	for _, link := range c.Chain {
		t.Certificate = append(t.Certificate, link.Raw)
	}
	return t
}

// ClientTLS returns the configuration of a connection to any server of the cluster. It presents the
// certificate even to a server that asks for other CAs, so that the refusal names the cause.
func (c *Credentials) ClientTLS() *tls.Config {
	config := AnonymousTLS(c.CAs)
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return c.Certificate(), nil }
	return config
}

// Parts are credentials as three PEM texts.
type Parts struct{ Chain, Key, CAs []byte }

// Parts encodes the credentials.
func (c *Credentials) Parts() (Parts, error) {
	key, err := encodeKey(c.Key.Signer)
	return Parts{EncodeCertificates(c.Chain), key, EncodeCertificates(c.CAs)}, err
}

// Parse decodes credentials. The key may be in PKCS #1, PKCS #8 or SEC 1 form.
func (p Parts) Parse() (*Credentials, error) {
	chain, err := ParseCertificates(p.Chain)
	if err != nil {
		return nil, fmt.Errorf("the certificate: %w", err)
	}
	cas, err := ParseCertificates(p.CAs)
	if err != nil {
		return nil, fmt.Errorf("the CA: %w", err)
	}
	pair, err := tls.X509KeyPair(EncodeCertificates(chain), []byte(text.Normalize(p.Key)))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	key, err := keyOf(pair.PrivateKey)
	if err != nil {
		return nil, err
	}
	return assemble(key, chain, cas)
}

// Encode returns the content of a credentials file.
func (c *Credentials) Encode() ([]byte, error) {
	p, err := c.Parts()
	return slices.Concat(p.Chain, p.Key, p.CAs), err
}

// parseCredentials is the inverse of Encode.
func parseCredentials(file []byte) (*Credentials, error) {
	for b, rest := pem.Decode(file); b != nil; b, rest = pem.Decode(rest) {
		if strings.HasSuffix(b.Type, keyBlock) {
			return Parts{file[:len(file)-len(rest)], pem.EncodeToMemory(b), rest}.Parse()
		}
	}
	return nil, fmt.Errorf("%w: not a credentials file: expected a certificate, its private key and a CA in PEM form", block.ErrInvalid)
}

// EncodeCertificates returns certificates as PEM.
func EncodeCertificates(certificates []*x509.Certificate) (file []byte) {
	for _, c := range certificates {
		file = append(file, pem.EncodeToMemory(&pem.Block{Type: certificateBlock, Bytes: c.Raw})...)
	}
	return file
}

// ParseCertificates returns the certificates in a PEM text, of which there must be at least one.
func ParseCertificates(file []byte) ([]*x509.Certificate, error) {
	var der []byte
	for b, rest := pem.Decode([]byte(text.Normalize(file))); b != nil; b, rest = pem.Decode(rest) {
		if b.Type == certificateBlock {
			der = append(der, b.Bytes...)
		}
	}
	certificates, err := x509.ParseCertificates(der)
	if err == nil && len(certificates) == 0 {
		err = errors.New("no certificate in PEM form")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	return certificates, nil
}

// maxFile bounds a file of certificates, keys or a token.
const maxFile = 1 << 20

// Layout names the files of a directory of credentials.
type Layout struct{ Chain, Key, CAs string }

// The layouts that Gabion reads.
var (
	CertManagerLayout = Layout{"tls.crt", "tls.key", "ca.crt"}
	NBDLayout         = Layout{"client-cert.pem", "client-key.pem", "ca-cert.pem"} // of qemu and libnbd
)

// Load reads a credentials file, or a directory in either layout.
func Load(path string) (*Credentials, error) {
	c, err := load(path)
	if err != nil {
		return nil, fmt.Errorf("credentials %s: %w", path, err)
	}
	return c, nil
}

func load(path string) (*Credentials, error) {
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		if _, err := os.Stat(filepath.Join(path, NBDLayout.Chain)); err == nil {
			return NBDLayout.load(path)
		}
		return CertManagerLayout.load(path)
	}
	content, err := ReadFile(path)
	if err != nil {
		return nil, err
	}
	return parseCredentials(content)
}

func (l Layout) load(dir string) (_ *Credentials, err error) {
	var p Parts
	if p.Chain, err = ReadFile(filepath.Join(dir, l.Chain)); err != nil {
		return nil, err
	}
	if p.Key, err = ReadFile(filepath.Join(dir, l.Key)); err != nil {
		return nil, err
	}
	if p.CAs, err = ReadFile(filepath.Join(dir, l.CAs)); err != nil {
		return nil, err
	}
	return p.Parse()
}

// Save writes credentials into an existing directory. The CAs come first, so that a renewal is
// usable after every step.
func (l Layout) Save(dir string, c *Credentials) error {
	p, err := c.Parts()
	if err != nil {
		return err
	}
	if err := atomicfile.Write(filepath.Join(dir, l.CAs), p.CAs); err != nil {
		return err
	}
	if err := atomicfile.Write(filepath.Join(dir, l.Key), p.Key); err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(dir, l.Chain), p.Chain)
}

// Save writes a credentials file.
func (c *Credentials) Save(path string) error {
	content, err := c.Encode()
	if err != nil {
		return err
	}
	return atomicfile.Write(path, content)
}

// ReadFile reads a text file of certificates, keys or a token.
func ReadFile(path string) ([]byte, error) {
	content, err := text.ReadFile(path, maxFile)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	return []byte(content), nil
}
