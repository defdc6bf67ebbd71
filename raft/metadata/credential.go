package metadata

import (
	"bytes"
	"cmp"
	"crypto/subtle"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func byFingerprint(c *metapb.Credential, fingerprint []byte) int {
	return bytes.Compare(c.Fingerprint, fingerprint)
}

func isServer(c *metapb.Credential) bool { return c.Identity.GetRole() == metapb.Identity_SERVER }

// expires is false only for the key of a registered or bootstrapping server.
func expires(c *metapb.Credential) bool { return c.ExpiresAt > 0 }

func serverIdentity(node string) *metapb.Identity {
	return &metapb.Identity{Role: metapb.Identity_SERVER, Name: node}
}

func ownedBy(id *metapb.Identity) func(*metapb.Credential) bool {
	return func(c *metapb.Credential) bool { return c.Identity.Equal(id) }
}

// Credential returns the registered key with a fingerprint, or nil.
func (v *View) Credential(fingerprint []byte) *metapb.Credential {
	if i, found := slices.BinarySearchFunc(v.security.GetCredentials(), fingerprint, byFingerprint); found {
		return v.security.Credentials[i]
	}
	return nil
}

func (v *View) credentialsWhere(match func(*metapb.Credential) bool) (list []*metapb.Credential) {
	for _, c := range v.security.Credentials {
		if match(c) {
			list = append(list, c)
		}
	}
	return list
}

func (v *View) serverCredentials() []*metapb.Credential { return v.credentialsWhere(isServer) }

// inUse reports whether a key may be carrying the I/O of an attached volume.
func (v *View) inUse(c *metapb.Credential) bool {
	_, attached := v.totals.attachedAt.Get(c.Identity.Name)
	return attached && !isServer(c)
}

// storeCredential adds or updates a key.
func (d *draft) storeCredential(c *metapb.Credential) {
	i, found := slices.BinarySearchFunc(d.security.Credentials, c.Fingerprint, byFingerprint)
	if !found {
		s := d.editSecurity()
		s.Credentials = slices.Insert(s.Credentials, i, c)
	} else if !proto.Equal(d.security.Credentials[i], c) {
		d.editSecurity().Credentials[i] = c
	}
}

// deleteCredentials deletes the keys that match, and reports whether there were any.
func (d *draft) deleteCredentials(match func(*metapb.Credential) bool) bool {
	if !slices.ContainsFunc(d.security.Credentials, match) {
		return false
	}
	s := d.editSecurity()
	s.Credentials = slices.DeleteFunc(s.Credentials, match)
	return true
}

func (d *draft) putCredential(put *metapb.SecurityCommand_PutCredential) error {
	if err := d.mayPutCredential(put); err != nil {
		return err
	}
	c := proto.CloneOf(put.Credential)
	old := d.Credential(c.Fingerprint)
	if !isServer(c) {
		c.ExpiresAt, c.Outdated = max(c.ExpiresAt, old.GetExpiresAt()), old.GetOutdated()
	} else if c.Outdated = false; d.Node(c.Identity.Name) != nil {
		c.ExpiresAt = 0
	}
	if old == nil {
		if err := d.makeRoomFor(c); err != nil {
			return err
		}
		d.emit(&metapb.Event{Type: CredentialIssued}, "key %.8x was registered for %s", c.Fingerprint, c.Identity.Text())
	}
	d.storeCredential(c)
	if c.Kubernetes && d.onlyRemoved(c.Identity) {
		return d.undoRevocation(c.Identity)
	}
	return nil
}

func (v *View) mayPutCredential(put *metapb.SecurityCommand_PutCredential) error {
	c, hasToken := put.Credential, len(put.TokenDigest) > 0
	if err := validateCredential(c); err != nil {
		return err
	}
	id, old := c.Identity, v.Credential(c.Fingerprint)
	vouchedFromOutside := c.Kubernetes || isServer(c) && !hasToken
	switch {
	case hasToken && v.JoinToken(put.TokenDigest) == nil:
		return ErrJoinToken
	case vouchedFromOutside && v.revoked(id) && (!c.Kubernetes || !v.onlyRemoved(id)):
		err := fmt.Errorf("%w: %s was removed or revoked: to admit it again, run `gabion credentials revoke %s --undo`",
			block.ErrPermission, id.Text(), text.ShellWord(id.Text()))
		return metapb.WithDetail(err, detail.Removed, id.Text())
	case old != nil && !old.Identity.Equal(id):
		return fmt.Errorf("%w: this key belongs to %s: use a new key for %s (a server creates one in an empty --data)", block.ErrExists, old.Identity.Text(), id.Text())
	case old != nil && !bytes.Equal(old.SealingKey, c.SealingKey):
		return fmt.Errorf("%w: this key of %s is registered with another sealing key", block.ErrExists, id.Text())
	case old == nil && isServer(c):
		return CheckDirectory(v.Node(id.Name), put.Directory)
	}
	return nil
}

// makeRoomFor deletes the keys that a new one supersedes. At the limit it also deletes an idle
// Kubernetes client, so that the nodes an autoscaler has deleted cannot keep new ones out.
func (d *draft) makeRoomFor(c *metapb.Credential) error {
	d.deleteCredentials(func(old *metapb.Credential) bool {
		return old.Identity.Equal(c.Identity) && (isServer(c) || c.Kubernetes && old.Kubernetes)
	})
	full := func(limit int, what string) error {
		return fmt.Errorf("%w: a cluster has at most %d %s: revoke unused ones, which `gabion credentials list` shows", block.ErrTooLarge, limit, what)
	}
	if isServer(c) && len(d.serverCredentials()) >= maxServerCredentials {
		return full(maxServerCredentials, "server credentials")
	}
	if len(d.security.Credentials) < maxCredentials {
		return nil
	}
	idle := d.credentialsWhere(func(k *metapb.Credential) bool { return k.Kubernetes && !isServer(k) && !d.inUse(k) })
	if len(idle) == 0 {
		return full(maxCredentials, "credentials")
	}
	oldest := slices.MinFunc(idle, func(a, b *metapb.Credential) int { return cmp.Compare(a.ExpiresAt, b.ExpiresAt) })
	d.deleteCredentials(func(k *metapb.Credential) bool { return k == oldest })
	return nil
}

func (d *draft) extendCredential(e *metapb.SecurityCommand_ExtendCredential) error {
	c := proto.CloneOf(d.Credential(e.Fingerprint))
	if c == nil || isServer(c) {
		return fmt.Errorf("%w: the key is not registered for a client: %s", block.ErrPermission, remedy.NewCredentials("ROLE:NAME"))
	}
	c.ExpiresAt, c.Outdated = max(c.ExpiresAt, e.ExpiresAt), c.Outdated && !e.Confirmed
	d.storeCredential(c)
	return nil
}

// completeEnrollment makes the key of a registering server permanent.
func (d *draft) completeEnrollment(node string) error {
	if d.security == nil {
		return nil
	}
	keys := d.credentialsWhere(ownedBy(serverIdentity(node)))
	if len(keys) == 0 {
		return fmt.Errorf("%w: this cluster uses TLS, and node %q has no key in it: run `gabion token create`, and start the server with --join-token-file",
			block.ErrPermission, node)
	}
	c := proto.CloneOf(keys[0])
	c.ExpiresAt, c.Outdated = 0, false
	d.storeCredential(c)
	return nil
}

func (d *draft) pruneExpired(by *metapb.SecurityCommand_Prune) {
	expired := func(t *metapb.JoinToken) bool { return t.ExpiresAt <= by.Joins }
	if slices.ContainsFunc(d.security.Tokens, expired) {
		s := d.editSecurity()
		s.Tokens = slices.DeleteFunc(s.Tokens, expired)
	}
	abandoned := func(c *metapb.Credential) bool { return isServer(c) && expires(c) && c.ExpiresAt <= by.Joins }
	for _, c := range d.credentialsWhere(abandoned) {
		d.emitServerLockedOut(c.Identity.Name, "enrolled but never joined")
	}
	d.deleteCredentials(func(c *metapb.Credential) bool {
		return abandoned(c) || !isServer(c) && c.ExpiresAt <= by.Clients && !d.inUse(c)
	})
}

func (v *View) revoked(id *metapb.Identity) bool {
	return slices.ContainsFunc(v.security.Revoked, id.Equal)
}

// revoke deletes the keys of an identity, and stops Kubernetes and external CAs from vouching for
// it. A server may still hold a join token, so those are revoked with it.
func (d *draft) revoke(id *metapb.Identity) error {
	if err := ValidateIdentity(id); err != nil {
		return err
	}
	server := id.Role == metapb.Identity_SERVER
	if server && d.Node(id.Name) != nil {
		return fmt.Errorf("%w: %s is a node of the cluster: stop it and run `gabion node remove %s` first", block.ErrInUse, id.Text(), text.ShellWord(id.Name))
	}
	hadKeys, listed := d.deleteCredentials(ownedBy(id)), d.revoked(id)
	if !listed {
		if len(d.security.Revoked) >= maxRevoked {
			return fmt.Errorf("%w: a cluster lists at most %d revoked identities: run `gabion credentials revoke ROLE:NAME --undo` for one that no longer exists",
				block.ErrTooLarge, maxRevoked)
		}
		s := d.editSecurity()
		s.Revoked = append(s.Revoked, proto.CloneOf(id))
	}
	removed := d.forgetRemoval(id)
	switch {
	case server && hadKeys:
		d.emitServerLockedOut(id.Name, "was revoked")
		d.revokeJoinTokens()
	case hadKeys || !listed || removed:
		d.emit(&metapb.Event{Type: CredentialRevoked}, "%s was revoked", id.Text())
	}
	return nil
}

// revokeRemoved revokes the server of a removed node. Kubernetes may vouch for it again, unless an
// operator has revoked it too.
func (d *draft) revokeRemoved(node string) error {
	id := serverIdentity(node)
	byOperator := d.revoked(id) && !d.onlyRemoved(id)
	if err := d.revoke(id); err != nil || byOperator || !d.rules.replacesHardware() {
		return err
	}
	s := d.editSecurity()
	s.Removed = append(s.Removed, node)
	return nil
}

// onlyRemoved reports whether an identity is revoked only because its node was removed.
func (v *View) onlyRemoved(id *metapb.Identity) bool {
	return id.Role == metapb.Identity_SERVER && slices.Contains(v.security.Removed, id.Name)
}

// forgetRemoval makes onlyRemoved false, and reports whether it was true.
func (d *draft) forgetRemoval(id *metapb.Identity) bool {
	if !d.onlyRemoved(id) {
		return false
	}
	s := d.editSecurity()
	s.Removed = slices.DeleteFunc(s.Removed, func(node string) bool { return node == id.Name })
	return true
}

func (d *draft) emitServerLockedOut(node, why string) {
	d.emit(&metapb.Event{Type: CredentialRevoked, Node: node},
		"server:%s %s; it is locked out, but knows the CA key: unless its data directory was destroyed, run `gabion tls rotate-ca`", node, why)
}

func (d *draft) undoRevocation(id *metapb.Identity) error {
	if err := ValidateIdentity(id); err != nil || !d.revoked(id) {
		return err
	}
	d.forgetRemoval(id)
	s := d.editSecurity()
	s.Revoked = slices.DeleteFunc(s.Revoked, id.Equal)
	d.emit(&metapb.Event{Type: RevocationUndone}, "Kubernetes and external CAs may vouch for %s again", id.Text())
	return nil
}

// ErrJoinToken refuses a join token. It wraps block.ErrPermission.
var ErrJoinToken = fmt.Errorf("%w: the join token has expired or was revoked: run `gabion token create` again", block.ErrPermission)

// JoinToken returns the token with a digest, or nil. It may have expired.
func (v *View) JoinToken(digest []byte) *metapb.JoinToken {
	for _, t := range v.security.GetTokens() {
		if subtle.ConstantTimeCompare(t.Digest, digest) == 1 {
			return t
		}
	}
	return nil
}

func (d *draft) addJoinToken(t *metapb.JoinToken) error {
	if err := validateJoinToken(t); err != nil || d.JoinToken(t.Digest) != nil {
		return err
	}
	if len(d.security.Tokens) >= maxJoinTokens {
		return fmt.Errorf("%w: a cluster has at most %d join tokens: use one token for several servers, or run `gabion token revoke`", block.ErrTooLarge, maxJoinTokens)
	}
	s := d.editSecurity()
	s.Tokens = append(s.Tokens, proto.CloneOf(t))
	d.emit(&metapb.Event{Type: JoinTokenCreated}, "a new join token is valid until %s", time.Unix(0, t.ExpiresAt).UTC().Format(time.RFC3339))
	return nil
}

func (d *draft) revokeJoinTokens() {
	if len(d.security.Tokens) > 0 {
		d.editSecurity().Tokens = nil
		d.emit(&metapb.Event{Type: JoinTokensRevoked}, "all join tokens were revoked")
	}
}
