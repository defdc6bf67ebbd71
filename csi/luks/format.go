package luks

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

const (
	metadataTimeout = 30 * time.Second
	luksSignature   = "crypto_LUKS" // as blkid names it
)

// ensureHeader formats the device if it has no header and provably holds no data.
func (a *Attacher) ensureHeader(ctx context.Context, d node.Device, c container, s secrets) error {
	if format, err := a.mayFormat(ctx, d, c); !format {
		return err
	}
	if s.keyID == "" {
		if flaw := s.passphrases.current().flaw(); flaw != "" {
			return fmt.Errorf("%w: %s", block.ErrInvalid, flaw)
		}
		return a.format(ctx, d, c, s.passphrases.current())
	}
	key := newKey()
	t, err := s.wrap(ctx, key)
	if err != nil {
		return err
	}
	if err := a.format(ctx, d, c, key, "--key-slot", wrappedSlot); err != nil {
		return err
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSToken, d.Volume.String()); err != nil {
		return err
	}
	return c.store(t)
}

func (a *Attacher) mayFormat(ctx context.Context, d node.Device, c container) (bool, error) {
	content, err := a.host.Probe(d.Path) // unlike cryptsetup, it tells a read error from a missing header
	if err != nil {
		return false, err
	}
	h, err := c.header()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	v, err := a.cfg.Volumes.Describe(ctx, d.Volume)
	if err != nil {
		return false, err
	}
	return needsFormat(v, content.Type, h, d.ReadOnly)
}

func (a *Attacher) format(ctx context.Context, d node.Device, c container, p passphrase, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if err := a.cfg.Volumes.SetFormat(ctx, d.Volume, d.Attachment, node.FormatStarted); err != nil {
		return fmt.Errorf("cannot record the format state: %w", err)
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSFormat, d.Volume.String()); err != nil {
		return err
	}
	a.cfg.Log.Info("encrypting a blank volume", "volume_id", d.Volume, "device", d.Path)
	return c.format(p, args...)
}

// needsFormat is the only function that permits luksFormat. Permission comes from the metadata; the
// device's signature and key slots can only veto it.
func needsFormat(v node.Volume, signature string, h header, readOnly bool) (bool, error) {
	blank := v.Format == node.FormatNone && !v.Allocated
	switch {
	case blank && (signature != "" || h.slots > 0):
		return false, fmt.Errorf("%w: it holds data, but the metadata service reports that nothing was ever written to the volume: "+
			"this is not the volume's device", block.ErrCorrupt)
	case h.slots > 0 && (!h.unfinished || v.Format != node.FormatStarted):
		return false, nil
	case signature != "" && signature != luksSignature:
		return false, fmt.Errorf("%w: it should be encrypted, but holds %s, which is never overwritten: read it with `gabion attach VOLUME --ciphertext`",
			block.ErrPrecondition, signature)
	case !blank && v.Format != node.FormatStarted:
		return false, fmt.Errorf("%w: it may hold data, but has no usable LUKS2 header: nothing was changed; restore a snapshot or a backup of the header",
			block.ErrCorrupt)
	case readOnly:
		return false, fmt.Errorf("%w: it has no LUKS2 header yet and is attached read-only: attach it for writing first", block.ErrPrecondition)
	}
	return true, nil
}
