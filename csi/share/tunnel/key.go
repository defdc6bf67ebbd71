// Package tunnel carries the connection of the kernel's NFS client to a volume's exporter: a Relay
// on the client, and a Gateway on the exporter. See "The tunnel" in ../DESIGN.md.
package tunnel

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// Key is a node's identity in tunnels.
type Key struct {
	Public      ed25519.PublicKey
	certificate tls.Certificate // only a container for the key
}

// LoadKey reads a key from a file. It creates a new one if the file is missing or damaged.
func LoadKey(path string) (*Key, error) {
	seed, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(seed) != ed25519.SeedSize {
		seed = make([]byte, ed25519.SeedSize)
		_, _ = rand.Read(seed) // never fails
		err = atomicfile.Write(path, seed)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the key for NFS connections: %w", block.ErrUnavailable, err)
	}
	private, blank := ed25519.NewKeyFromSeed(seed), &x509.Certificate{}
	der, err := x509.CreateCertificate(rand.Reader, blank, blank, private.Public(), private)
	return &Key{private.Public().(ed25519.PublicKey), tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}}, err
}

// config returns the settings of both sides. Each side checks the key of its peer itself.
func (k *Key) config() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{k.certificate}, ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true}
}

// peerKey returns the key that the peer has proved to hold, or nil.
func peerKey(s tls.ConnectionState) ed25519.PublicKey {
	if len(s.PeerCertificates) == 0 {
		return nil
	}
	key, _ := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	return key
}
