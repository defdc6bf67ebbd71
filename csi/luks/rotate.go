package luks

import (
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
