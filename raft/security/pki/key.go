package pki

import (
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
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
