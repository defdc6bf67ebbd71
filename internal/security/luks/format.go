package luks

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	metadataTimeout = 30 * time.Second
	luksSignature   = "crypto_LUKS" // as blkid names it
)

// ensureHeader formats the device if it has no header and provably holds no data.
func (a *Attacher) ensureHeader(ctx context.Context, d node.Device, c container, p passphrase) error {
	content, err := a.host.Probe(d.Path) // unlike cryptsetup, it tells a read error from a missing header
	if err != nil {
		return err
	}
	slots, err := c.slots()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	v, err := a.cfg.Volumes.Describe(ctx, d.Volume)
	if err != nil {
		return err
	}
	if format, err := needsFormat(v, content.Type, slots, d.ReadOnly); !format {
		return err
	}
	if err := a.cfg.Volumes.SetFormat(ctx, d.Volume, d.Attachment, node.FormatStarted); err != nil {
		return fmt.Errorf("cannot record the format state: %w", err)
	}
	if err := a.cfg.Faults.Hit("luks.format", d.Volume.String()); err != nil {
		return err
	}
	a.cfg.Log.Info("encrypting a blank volume", "volume_id", d.Volume, "device", d.Path)
	return c.format(p)
}

// needsFormat is the only function that permits luksFormat. Permission comes from the metadata; the
// device's signature and key slots can only veto it.
func needsFormat(v node.Volume, signature string, slots int, readOnly bool) (bool, error) {
	blank := v.Format == node.FormatNone && !v.Born
	switch {
	case blank && (signature != "" || slots > 0):
		return false, fmt.Errorf("%w: it holds data, but the metadata service reports that nothing was ever written to the volume: "+
			"this is not the volume's device", block.ErrCorrupt)
	case slots > 0:
		return false, nil
	case signature != "" && signature != luksSignature:
		return false, fmt.Errorf("%w: it should be encrypted, but holds %s, which is never overwritten: read it with `gabion attach --ciphertext`",
			block.ErrPrecondition, signature)
	case !blank && v.Format != node.FormatStarted:
		return false, fmt.Errorf("%w: it may hold data, but has no usable LUKS2 header: nothing was changed; restore a snapshot or a backup of the header",
			block.ErrCorrupt)
	case readOnly:
		return false, fmt.Errorf("%w: it has no LUKS2 header yet and is attached read-only: attach it for writing first", block.ErrPrecondition)
	}
	return true, nil
}
