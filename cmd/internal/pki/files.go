package pki

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/gabion-storage/gabion/server/block"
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
	text, err := ReadFile(path)
	if err != nil {
		return nil, err
	}
	return ParseCredentials(text)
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
	if err := WriteFile(filepath.Join(dir, l.CAs), p.CAs); err != nil {
		return err
	}
	if err := WriteFile(filepath.Join(dir, l.Key), p.Key); err != nil {
		return err
	}
	return WriteFile(filepath.Join(dir, l.Chain), p.Chain)
}

// Save writes a credentials file.
func (c *Credentials) Save(path string) error {
	text, err := c.Encode()
	if err != nil {
		return err
	}
	return WriteFile(path, text)
}

// ReadFile reads a file of certificates, keys or a token.
func ReadFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(f, maxFile+1))
	if err == nil && len(text) > maxFile {
		err = fmt.Errorf("%s is larger than 1 MiB", path)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	return text, nil
}

// WriteFile replaces a file atomically and durably, and keeps the access of its owner and group.
// Only the owner can read a new file.
func WriteFile(path string, content []byte) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*")
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	if err = errors.Join(err, copyAccess(f, path), f.Sync(), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return SyncDir(filepath.Dir(path))
}

// copyAccess gives f the owner, the group and their permissions from the file at path, if there is one.
func copyAccess(f *os.File, path string) error {
	var old syscall.Stat_t
	if syscall.Stat(path, &old) != nil {
		return nil
	}
	_ = f.Chown(int(old.Uid), -1) // only root can give a file away
	return errors.Join(f.Chown(-1, int(old.Gid)), f.Chmod(os.FileMode(old.Mode)&0o660))
}

// SyncDir makes the entries of a directory durable.
func SyncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
