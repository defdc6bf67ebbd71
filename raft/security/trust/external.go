package trust

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// loadExternal reads a server's certificate of an external CA. It returns an expired certificate
// together with the error, because the server can run on its cluster certificate meanwhile.
func loadExternal(dir string) (*pki.Credentials, error) {
	c, err := pki.Load(dir)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(c.CAs, pki.Managed) { // it would bypass the check of registered keys
		return nil, fmt.Errorf("%w: %s names a Gabion cluster CA: it must hold only your own CAs", block.ErrInvalid, dir)
	}
	if err = pki.VerifyServer(c.Chain, c.CAs); err == nil {
		_, err = pki.Verify(c.Chain, c.CAs, x509.ExtKeyUsageClientAuth)
	}
	switch {
	case err == nil:
		return c, nil
	case expired(c):
		return c, fmt.Errorf("%s: %w", dir, err)
	}
	return nil, fmt.Errorf("%s needs a certificate of its ca.crt with the unit gabion:server, for server and client authentication: %w", dir, err)
}

// expired reports whether a certificate, an intermediate or every CA that signed them has expired.
func expired(c *pki.Credentials) bool {
	over := func(link *x509.Certificate) bool { return time.Now().After(link.NotAfter) }
	return slices.ContainsFunc(slices.Concat(c.Chain, c.CAs), over) && pki.VerifyServer(c.Chain, c.CAs) != nil
}

// reloadExternal updates a view from the files, and reports whether that changed it. It keeps the
// previous certificate while the files are unusable, as they are in the middle of a replacement.
func (k *Keeper) reloadExternal(v *view) (changed bool) {
	if v.external == nil {
		return false
	}
	c, err := loadExternal(k.config.External)
	if changed = (err == nil) != (v.externalErr == nil); changed && err != nil {
		k.config.Log.Warn("the external certificate is not usable", "err", err)
	}
	v.externalErr = err
	if c == nil || slices.EqualFunc(slices.Concat(c.Chain, c.CAs), slices.Concat(v.external.Chain, v.external.CAs), (*x509.Certificate).Equal) {
		return changed
	}
	k.config.Log.Info("reloaded the external certificate", "expires", c.Leaf().NotAfter)
	v.external = c
	return true
}

// External returns the external credentials in use, if any, and why their files are not usable.
func (k *Keeper) External() (*pki.Credentials, error) {
	v := k.view.Load()
	return v.external, v.externalErr
}
