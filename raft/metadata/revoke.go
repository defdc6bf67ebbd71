package metadata

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
