package luks

import "github.com/gabion-storage/gabion/csi/node"

// rotate replaces the previous passphrases with the current one. working opens the container.
func (a *Attacher) rotate(d node.Device, c container, k keys, working passphrase) error {
	if len(k.previous()) == 0 || d.ReadOnly || c.shared {
		return nil
	}
	if working != k.current() {
		if err := c.add(working, k.current()); err != nil {
			return err
		}
	}
	if err := a.cfg.Faults.Hit("luks.revoke", d.Volume.String()); err != nil {
		return err
	}
	return c.revoke(k.previous())
}

// RotationOutcome describes what a successful Unlock did about the secret's previous passphrases.
// It is empty if there are none. No other node may have been attached for writing.
func RotationOutcome(secret map[string]string, readOnly bool) string {
	k, err := parseKeys(secret)
	if err != nil {
		return ""
	}
	return k.rotationOutcome(readOnly, false)
}

// rotationOutcome returns the messages that the manual tells users to look for.
func (k keys) rotationOutcome(readOnly, shared bool) string {
	switch {
	case len(k.previous()) == 0:
		return ""
	case readOnly:
		return "passphrase not rotated: the volume is attached read-only"
	case shared:
		return "passphrase not rotated: the volume is also attached to another node"
	}
	return "passphrase rotated: previous passphrases no longer open this volume, but its earlier snapshots and clones still need them"
}
