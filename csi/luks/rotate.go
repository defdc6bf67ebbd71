package luks

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

// rotate replaces the previous passphrases with the current one. working opens the container.
func (a *Attacher) rotate(d node.Device, c container, k keys, working passphrase) error {
	if !k.rotates(d, c, working) {
		return nil
	}
	if working != k.current() {
		if err := c.add(working, k.current()); err != nil {
			return err
		}
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSRevoke, d.Volume.String()); err != nil {
		return err
	}
	return c.revoke(k.previous())
}

func (k keys) rotates(d node.Device, c container, working passphrase) bool {
	return len(k.previous()) > 0 && whyUnchanged(d.ReadOnly, c.shared) == "" && !k.blocked(working)
}

// blocked reports whether the current passphrase needs a key slot that it must not get.
func (k keys) blocked(working passphrase) bool {
	return working != k.current() && k.current().flaw() != ""
}

// RotationOutcome describes what a successful Unlock did about the secret's previous passphrases.
// It is empty if there are none. No other node may have been attached for writing.
func RotationOutcome(secret map[string]string, readOnly bool) string {
	k, err := parseKeys(secret)
	if err != nil {
		return ""
	}
	if flaw := k.current().flaw(); flaw != "" && len(k.previous()) > 0 && !readOnly { // only Unlock knows which passphrase worked
		return "passphrase not rotated, unless the volume already had the new one: " + flaw
	}
	return k.rotationOutcome(k.current(), readOnly, false)
}

// rotationOutcome returns the messages that the manual tells users to look for.
func (k keys) rotationOutcome(working passphrase, readOnly, shared bool) string {
	switch why := whyUnchanged(readOnly, shared); {
	case len(k.previous()) == 0:
		return ""
	case why != "":
		return "passphrase not rotated: " + why
	case k.blocked(working):
		return "passphrase not rotated: " + k.current().flaw()
	}
	return "passphrase rotated: previous passphrases no longer open this volume, but its earlier snapshots and clones still need them"
}

// rewrap wraps a volume's key with the latest version of its transit key. The manual tells users to
// look for its messages.
func (a *Attacher) rewrap(ctx context.Context, d node.Device, c container, s secrets, stored token, key passphrase) error {
	if why := whyUnchanged(d.ReadOnly, c.shared); why != "" {
		a.logOf(d, stored).Info("key not rewrapped: " + why)
		return nil
	}
	if err := a.revokePassphrases(d, c, s, key); err != nil {
		return err
	}
	switch t, err := s.wrap(ctx, key); {
	case err != nil: // the volume is open, and its token is good
		a.logOf(d, stored).Warn("key not rewrapped: the key service failed", "err", err)
	case t.KeyID == stored.KeyID && t.Ciphertext.Version() == stored.Ciphertext.Version():
		a.logOf(d, stored).Info("key needs no rewrapping")
	default:
		if err := c.store(t); err != nil {
			return fmt.Errorf("cannot store its rewrapped key: %w", err)
		}
		a.logOf(d, t).Info("key rewrapped")
	}
	return nil
}

// adopt gives a wrapped key to a volume that a passphrase opened. It never reuses the key of an
// existing token: that key opened nothing, so it may be a wrong answer of the service.
func (a *Attacher) adopt(ctx context.Context, d node.Device, c container, s secrets, working passphrase) error {
	if why := whyUnchanged(d.ReadOnly, c.shared); why != "" {
		a.cfg.Log.Warn("passphrase not replaced by a wrapped key: "+why, "volume_id", d.Volume)
		return nil
	}
	key := newKey()
	t, err := s.wrap(ctx, key)
	if err != nil {
		return err
	}
	if err := c.store(t); err != nil {
		return err
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSToken, d.Volume.String()); err != nil {
		return err
	}
	if err := c.add(working, key); err != nil {
		return err
	}
	if err := a.revokePassphrases(d, c, s, key); err != nil {
		return err
	}
	a.logOf(d, t).Info("passphrase replaced by a wrapped key")
	return nil
}

// revokePassphrases removes the slots of the Secret's passphrases. key has a slot and a token.
func (a *Attacher) revokePassphrases(d node.Device, c container, s secrets, key passphrase) error {
	if err := a.rotate(d, c, s.keys(key), key); err != nil {
		return fmt.Errorf("cannot revoke its passphrases: %w", err)
	}
	return nil
}

func (a *Attacher) logOf(d node.Device, t token) *slog.Logger {
	return a.cfg.Log.With("volume_id", d.Volume, "kms_key_id", t.KeyID, "key_version", t.Ciphertext.Version())
}

// whyUnchanged says why this node must not write the header, or returns "".
func whyUnchanged(readOnly, shared bool) string {
	switch {
	case readOnly:
		return "the volume is attached read-only"
	case shared:
		return "the volume is also attached to another node"
	}
	return ""
}
