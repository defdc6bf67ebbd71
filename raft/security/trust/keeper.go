package trust

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Config describes a server.
type Config struct {
	Data     string   // its data directory
	Node     string   // its name
	Hosts    []string // the names and addresses at which clients reach it
	External string   // a directory with a certificate of an external CA; empty: none
	Log      *slog.Logger
}

// Keeper holds a server's security state. It is safe for concurrent use.
type Keeper struct {
	config Config
	store  store
	view   atomic.Pointer[view]
	saved  atomic.Pointer[view] // the latest one whose files are written

	updating sync.Mutex // serializes changes of the view and the files
	keys     *pki.ServerKeys
	verdicts sync.Mutex // guards VerifiedChains in the states of all connections
}

// view is the immutable state of a Keeper at one time.
type view struct {
	state    *metapb.Security              // nil: TLS is off
	holders  map[string]*metapb.Credential // of state, by fingerprint
	own      *pki.Credentials              // of the cluster CA; nil: TLS is off
	external *pki.Credentials              // nil: none
	// externalErr says why the files of the external certificate are not usable now.
	externalErr error
	replaced    chan struct{}
}

func (v *view) mode() metapb.TLSMode { return v.state.GetTrust().GetMode() }

// New returns a keeper with TLS off. It does not touch the data directory.
func New(c Config) (*Keeper, error) {
	v := &view{replaced: make(chan struct{})}
	if c.External != "" {
		if v.external, v.externalErr = loadExternal(c.External); v.external == nil {
			return nil, v.externalErr
		}
	}
	k := &Keeper{config: c, store: store(c.Data)}
	k.view.Store(v)
	k.saved.Store(v)
	return k, nil
}

// ErrStateLost reports a data directory that used TLS and no longer has its state.
var ErrStateLost = fmt.Errorf("%w: this server's cluster uses TLS, but %s is missing from its data directory: restore it, or start the server with --join and a join token",
	block.ErrPrecondition, stateFile)

// Load adopts the stored state, if there is one.
func (k *Keeper) Load() error {
	state, err := k.store.loadState()
	if err != nil {
		return err
	}
	if state != nil {
		return k.Adopt(state)
	}
	marker, err := k.store.read(markerFile)
	if marker != nil {
		return ErrStateLost
	}
	return err
}

// Discard deletes the state that an unfinished bootstrap or join has stored. It keeps the keys, so
// that the next attempt repeats the same enrollment.
func (k *Keeper) Discard() error {
	return errors.Join(os.RemoveAll(k.store.path(markerFile)), os.RemoveAll(k.store.path(stateFile)))
}

// ErrNotStored reports a change that is in effect but not on disk. Refresh tries again.
var ErrNotStored = errors.New("cannot store the TLS state")

// Adopt stores and enforces a state, unless it is no newer than the current one.
func (k *Keeper) Adopt(state *metapb.Security) error {
	k.updating.Lock()
	defer k.updating.Unlock()
	old := k.view.Load()
	if state.GetVersion() <= old.state.GetVersion() {
		return nil
	}
	next := *old
	next.state, next.holders = state, make(map[string]*metapb.Credential, len(state.GetCredentials()))
	for _, c := range state.GetCredentials() {
		next.holders[string(c.GetFingerprint())] = c
	}
	sameTerms := proto.Equal(state.GetTrust(), old.state.GetTrust()) && state.GetCertificateLifetime() == old.state.GetCertificateLifetime()
	if old.own == nil || !sameTerms || !next.registered(old.own.Leaf(), old.own.Identity) {
		if err := k.certify(&next); err != nil {
			return err
		}
	}
	if next.mode() != old.mode() || !bytes.Equal(state.GetTrust().GetCa(), old.state.GetTrust().GetCa()) {
		k.config.Log.Info("using TLS", "mode", next.mode().Text(), "ca", next.own.Leaf().Issuer.CommonName)
	}
	return k.publish(&next)
}

// Refresh renews the server's certificate if that is due, and reloads the external one.
func (k *Keeper) Refresh() error {
	k.updating.Lock()
	defer k.updating.Unlock()
	next := *k.view.Load()
	reloaded := k.reloadExternal(&next)
	due := next.own != nil && pki.Due(next.own.Leaf(), time.Now())
	if due {
		if err := k.certify(&next); err != nil {
			return err
		}
		k.config.Log.Info("renewed this server's certificate", "expires", next.own.Leaf().NotAfter)
	}
	if due || reloaded {
		return k.publish(&next)
	}
	return k.save(&next)
}

// certify issues the server's own certificate under a view's state.
func (k *Keeper) certify(v *view) error {
	keys, err := k.loadKeys()
	if err != nil {
		return err
	}
	ca, err := k.unseal(keys, v.state)
	if err != nil {
		return err
	}
	certificate, err := ca.Issue(pki.Request{
		Identity: k.identity(), PublicKey: keys.PublicDER, Hosts: k.config.Hosts,
		At: time.Now(), Lifetime: time.Duration(v.state.GetCertificateLifetime()),
	})
	if err == nil {
		v.own, err = pki.NewCredentials(keys.Key, certificate.Raw, v.state.GetTrust())
	}
	return err
}

// publish puts a view into effect even if it cannot be saved, so that a full disk neither delays a
// revocation nor lets the certificate expire.
func (k *Keeper) publish(next *view) error {
	next.replaced = make(chan struct{})
	err := k.save(next)
	close(k.view.Swap(next).replaced)
	return err
}

func (k *Keeper) save(v *view) (err error) {
	saved := k.saved.Load()
	if v.state != saved.state {
		err = k.store.saveState(v.state)
	}
	if v.own != saved.own && err == nil {
		err = v.own.Save(k.store.path(credentialsFile))
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	k.saved.Store(v)
	return nil
}

// Version returns the version of the state that is both in effect and on disk.
func (k *Keeper) Version() uint64 {
	return min(k.Stored().GetVersion(), k.saved.Load().state.GetVersion())
}

func (k *Keeper) identity() *metapb.Identity {
	return &metapb.Identity{Role: metapb.Identity_SERVER, Name: k.config.Node}
}

// Keys returns the server's keys, and creates them at the first use.
func (k *Keeper) Keys() (*pki.ServerKeys, error) {
	k.updating.Lock()
	defer k.updating.Unlock()
	return k.loadKeys()
}

func (k *Keeper) loadKeys() (*pki.ServerKeys, error) {
	if k.keys == nil {
		keys, err := k.store.keys()
		if err != nil {
			return nil, err
		}
		k.keys = keys
	}
	return k.keys, nil
}

// Stored returns the state that the server enforces; nil if TLS is off.
func (k *Keeper) Stored() *metapb.Security { return k.view.Load().state }

// Mode returns the mode that the server enforces.
func (k *Keeper) Mode() metapb.TLSMode { return k.view.Load().mode() }

// Changed returns a channel that is closed at the next change of the state or a certificate.
func (k *Keeper) Changed() <-chan struct{} { return k.view.Load().replaced }

// Certificates returns the server's certificates by issuer: "cluster" and "external".
func (k *Keeper) Certificates() map[string]*x509.Certificate {
	v, all := k.view.Load(), map[string]*x509.Certificate{}
	if v.own != nil {
		all["cluster"] = v.own.Leaf()
	}
	if v.external != nil {
		all["external"] = v.external.Leaf()
	}
	return all
}

// KnowsPeers reports whether the state has the key of another server.
func (k *Keeper) KnowsPeers() bool {
	return slices.ContainsFunc(k.Stored().GetCredentials(), func(c *metapb.Credential) bool {
		return c.GetIdentity().GetRole() == metapb.Identity_SERVER && !c.GetIdentity().Equal(k.identity())
	})
}

// RememberPeers stores the metadata addresses of the other servers.
func (k *Keeper) RememberPeers(addresses []string) error {
	return k.store.write(peersFile, []byte(strings.Join(addresses, "\n")))
}

// Peers returns the addresses last given to RememberPeers, by this process or an earlier one.
func (k *Keeper) Peers() ([]string, error) {
	text, err := k.store.read(peersFile)
	return strings.Fields(string(text)), err
}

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
