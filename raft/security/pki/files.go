package pki

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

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
