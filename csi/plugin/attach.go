package plugin

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/plugin/adapt"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
)

// Attach returns a volume's device for use outside CSI. With a secret that is the decrypted device,
// and otherwise the NBD device.
func (d *Devices) Attach(ctx context.Context, id block.VolumeID, readOnly bool, secret map[string]string) (node.Device, error) {
	_, absent := d.Manager.Find(id)
	device, err := adapt.Devices{Manager: d.Manager}.Attach(ctx, id, readOnly)
	if err != nil || secret == nil {
		return device, err
	}
	if device, err = d.Attacher.Unlock(ctx, device, secret, ""); err != nil {
		if absent != nil {
			cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), apiclient.CallTimeout)
			defer cancel()
			_ = d.Manager.Detach(cleanup, id) // refused if a concurrent call uses the device
		}
		return device, fmt.Errorf("volume %s: %w", id, err)
	}
	if readOnly {
		return device, nil
	}
	// The user may now write anything, so the volume must never be formatted again.
	if err = d.metadata.SetFormat(ctx, id, device.Attachment, node.FormatDone); err != nil && absent != nil {
		err = errors.Join(err, d.Attacher.Detach(context.WithoutCancel(ctx), id))
	}
	return device, err
}
