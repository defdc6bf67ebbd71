package credentials

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// read returns the stored credentials, or nil if there is nothing to read.
func (s *Source) read() (*pki.Credentials, error) {
	path := cmp.Or(s.path, s.borrowed)
	if path == "" || isStream(path) && s.held() != nil {
		return nil, nil
	}
	return pki.Load(path)
}

// isStream reports whether a path can be read only once, such as a pipe from a secret store.
func isStream(path string) bool {
	info, err := os.Stat(path)
	return err == nil && !info.IsDir() && !info.Mode().IsRegular()
}

// writable returns why the stored credentials cannot be replaced.
func (s *Source) writable() error {
	if s.path == "" {
		return nil
	}
	if isStream(s.path) {
		return errors.New("not a regular file")
	}
	path := resolve(s.path)
	if err := unix.Access(path, unix.W_OK); err != nil || isDir(path) {
		return err
	}
	return unix.Access(filepath.Dir(path), unix.W_OK)
}

// store makes credentials durable, and only then current.
func (s *Source) store(c *pki.Credentials) error {
	s.storage.Lock()
	defer s.storage.Unlock()
	if s.path != "" {
		if err := save(resolve(s.path), c); err != nil {
			return fmt.Errorf("%w: storing %s: %w", block.ErrIO, s.describe(c), err)
		}
	}
	s.hold(c)
	return nil
}

// save keeps the form of existing credentials. An empty directory gets the layout of NBD clients.
func save(path string, c *pki.Credentials) error {
	has := func(l pki.Layout) bool {
		_, err := os.Stat(filepath.Join(path, l.Chain))
		return err == nil
	}
	switch {
	case !isDir(path):
		return c.Save(path)
	case has(pki.CertManagerLayout) && !has(pki.NBDLayout):
		return pki.CertManagerLayout.Save(path, c)
	}
	return pki.NBDLayout.Save(path, c)
}

// resolve follows symbolic links, so that a renewal replaces their target.
func resolve(path string) string {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		return target
	}
	return path
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}
