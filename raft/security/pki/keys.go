package pki

import (
	"bytes"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hpke"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const keyBlock = "PRIVATE KEY"

// Key is a private signing key.
type Key struct {
	crypto.Signer
	PublicDER []byte // the public key, as the API carries it
}

// NewKey generates a signing key.
func NewKey() (Key, error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Key{}, err
	}
	return keyOf(private)
}

func keyOf(private crypto.PrivateKey) (Key, error) {
	signer, ok := private.(crypto.Signer)
	if !ok {
		return Key{}, fmt.Errorf("%w: the private key cannot sign", block.ErrInvalid)
	}
	public, err := x509.MarshalPKIXPublicKey(signer.Public())
	return Key{signer, public}, err
}

func parseKey(der []byte) (Key, error) {
	private, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return Key{}, err
	}
	return keyOf(private)
}

// Format keeps the private key out of logs and errors.
func (k Key) Format(f fmt.State, _ rune) { _, _ = fmt.Fprintf(f, "key %.8x", Fingerprint(k.PublicDER)) }

// Fingerprint identifies a public key in PKIX form.
func Fingerprint(publicKey []byte) []byte {
	sum := sha256.Sum256(publicKey)
	return sum[:]
}

func encodeKey(private crypto.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(private)
	return pem.EncodeToMemory(&pem.Block{Type: keyBlock, Bytes: der}), err
}

// ServerKeys are the permanent keys of a server.
type ServerKeys struct {
	Key
	sealing *ecdh.PrivateKey
}

// NewServerKeys generates the keys of a server.
func NewServerKeys() (*ServerKeys, error) {
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	sealing, err := ecdh.X25519().GenerateKey(rand.Reader)
	return &ServerKeys{key, sealing}, err
}

// SealingKey returns the public key to which other servers encrypt the CA key.
func (k *ServerKeys) SealingKey() []byte { return k.sealing.PublicKey().Bytes() }

// Encode returns both private keys as PEM.
func (k *ServerKeys) Encode() ([]byte, error) {
	signing, signingErr := encodeKey(k.Signer)
	sealing, sealingErr := encodeKey(k.sealing)
	return append(signing, sealing...), errors.Join(signingErr, sealingErr)
}

// ParseServerKeys is the inverse of Encode.
func ParseServerKeys(text []byte) (*ServerKeys, error) {
	invalid := fmt.Errorf("%w: expected a signing key and a sealing key in PEM form", block.ErrFormat)
	first, rest := pem.Decode(text)
	second, _ := pem.Decode(rest)
	if first == nil || second == nil {
		return nil, invalid
	}
	key, err := parseKey(first.Bytes)
	if err != nil {
		return nil, invalid
	}
	private, err := x509.ParsePKCS8PrivateKey(second.Bytes)
	sealing, ok := private.(*ecdh.PrivateKey)
	if err != nil || !ok {
		return nil, invalid
	}
	return &ServerKeys{key, sealing}, nil
}

const (
	// caOrganization marks a cluster CA, as opposed to an external one.
	caOrganization = "Gabion cluster CA"
	// clockSkew is how far a verifier's clock may be behind the issuer's.
	clockSkew = 24 * time.Hour
	// sealContext binds a sealed key to its purpose.
	sealContext = "gabion CA key 1"
)

// noExpiry is RFC 5280's date for a certificate that does not expire.
var noExpiry = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)

// CA is a cluster CA with its private key.
type CA struct {
	Certificate *x509.Certificate
	key         Key
}

// NewCA generates a self-signed CA.
func NewCA() (*CA, error) {
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	ca := &CA{key: key, Certificate: &x509.Certificate{
		Subject: pkix.Name{Organization: []string{caOrganization}, CommonName: fmt.Sprintf("%.8x", Fingerprint(key.PublicDER))},
		// A fixed date, so that a wrong clock at bootstrap does no lasting harm.
		NotBefore: time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC), NotAfter: noExpiry,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}}
	ca.Certificate, err = ca.sign(ca.Certificate, key.Public())
	return ca, err
}

func (ca *CA) sign(template *x509.Certificate, public crypto.PublicKey) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, template, ca.Certificate, public, ca.key.Signer)
	if err != nil {
		return nil, fmt.Errorf("signing a certificate: %w", err)
	}
	return x509.ParseCertificate(der)
}

// CrossSign certifies the CA's successor.
func (ca *CA) CrossSign(next *CA) (*x509.Certificate, error) {
	return ca.sign(next.Certificate, next.key.Public())
}

// Request describes a certificate to issue.
type Request struct {
	Identity  *metapb.Identity
	PublicKey []byte
	Hosts     []string // a server's names and addresses
	At        time.Time
	Lifetime  time.Duration
}

// Issue signs a certificate. Only that of a server is valid for accepting connections.
func (ca *CA) Issue(r Request) (*x509.Certificate, error) {
	parsed, err := x509.ParsePKIXPublicKey(r.PublicKey)
	public, ok := parsed.(*ecdsa.PublicKey)
	if err != nil || !ok || public.Curve != elliptic.P256() {
		return nil, fmt.Errorf("%w: the public key must be an ECDSA P-256 key in PKIX form", block.ErrInvalid)
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: r.Identity.GetName(), OrganizationalUnit: []string{rolePrefix + r.Identity.GetRole().Text()}},
		NotBefore: r.At.Add(-clockSkew), NotAfter: r.At.Add(r.Lifetime),
		// QEMU demands key encipherment, although TLS 1.3 never uses it.
		KeyUsage:    x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}, BasicConstraintsValid: true,
	}
	if r.Identity.GetRole() == metapb.Identity_SERVER {
		template.ExtKeyUsage = append(template.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		template.DNSNames = []string{ServerName}
	}
	for _, host := range r.Hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	return ca.sign(template, public)
}

// Due reports whether a certificate of a cluster CA should be replaced: half of its lifetime has
// passed, or the clock was set back to before its validity.
func Due(c *x509.Certificate, now time.Time) bool {
	return now.Before(c.NotBefore) || c.NotAfter.Sub(now) <= Lifetime(c)/2
}

// Lifetime is the time from the issue of a certificate by a cluster CA to its expiry.
func Lifetime(c *x509.Certificate) time.Duration { return c.NotAfter.Sub(c.NotBefore) - clockSkew }

// Seal encrypts the CA's private key to a server's sealing key.
func (ca *CA) Seal(sealingKey []byte) ([]byte, error) {
	public, err := hpke.DHKEM(ecdh.X25519()).NewPublicKey(sealingKey)
	if err != nil {
		return nil, fmt.Errorf("%w: the sealing key must be an X25519 public key", block.ErrInvalid)
	}
	der, err := x509.MarshalPKCS8PrivateKey(ca.key.Signer)
	if err != nil {
		return nil, err
	}
	return hpke.Seal(public, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(sealContext), der)
}

// Unseal returns the CA of a certificate, given its private key as sealed to this server.
func (k *ServerKeys) Unseal(certificate, sealed []byte) (*CA, error) {
	private, err := hpke.NewDHKEMPrivateKey(k.sealing)
	if err != nil {
		return nil, err
	}
	der, err := hpke.Open(private, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(sealContext), sealed)
	if err != nil {
		return nil, fmt.Errorf("%w: decrypting the CA key: %w", block.ErrFormat, err)
	}
	ca := &CA{}
	if ca.key, err = parseKey(der); err != nil {
		return nil, fmt.Errorf("%w: the CA key: %w", block.ErrFormat, err)
	}
	ca.Certificate, err = x509.ParseCertificate(certificate)
	if err != nil || !bytes.Equal(ca.Certificate.RawSubjectPublicKeyInfo, ca.key.PublicDER) {
		return nil, fmt.Errorf("%w: the CA key does not match the CA certificate", block.ErrFormat)
	}
	return ca, nil
}
