package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/cmd/internal/plugin"
	"github.com/gabion-storage/gabion/server/block"
)

// givenUp is the failure reason recorded for a device by `detach --give-up`.
const givenUp = "an operator disconnected it with --give-up"

// giveUp disconnects a local device even if it is in use: all its requests fail and unflushed
// writes are lost. It contacts no server, because the cluster may be permanently gone.
func (a *app) giveUp(ctx context.Context, name string, d *plugin.Devices) error {
	if consumer, err := plugin.RecordedNode(d.State); err == nil && consumer != "" {
		d.Node = consumer
	}
	if err := d.Open(nil); err != nil {
		return err
	}
	defer d.Close()
	id, err := deviceNamed(ctx, d, name)
	if err != nil {
		return err
	}
	err = d.Attacher.Fail(ctx, id, givenUp)
	if errors.Is(err, block.ErrInUse) {
		fmt.Fprintf(a.err, "gabion: %v; the device now fails all requests and disappears when its last user closes it\n", err)
		err = nil
	}
	if err != nil {
		return err
	}
	fmt.Fprintf(a.out, "the device of volume %s is disconnected; if the volume is still attached, run `gabion detach` when the cluster is reachable\n", id)
	return nil
}

// deviceNamed finds a Gabion device by its path or by its volume's id.
func deviceNamed(ctx context.Context, devices *plugin.Devices, name string) (block.VolumeID, error) {
	all, err := devices.Manager.Devices()
	if err != nil {
		return block.VolumeID{}, err
	}
	for _, d := range all {
		decrypted, err := devices.Attacher.Find(ctx, d.Volume)
		if d.Path == name || err == nil && decrypted.Path == name || d.Volume.String() == name {
			return d.Volume, nil
		}
	}
	return block.VolumeID{}, fmt.Errorf("%w: %.60q is not a Gabion device on this machine: give a device path, such as /dev/nbd0, or a volume id", block.ErrNotFound, name)
}
