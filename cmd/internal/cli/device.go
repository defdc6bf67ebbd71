package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/gabion-storage/gabion/cmd/internal/plugin"
	"github.com/gabion-storage/gabion/internal/security/credentials"
	"github.com/gabion-storage/gabion/internal/security/luks"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// deviceView is a volume's device as -o json shows it.
type deviceView struct {
	Volume   volumeView `json:"volume"`
	Node     string     `json:"node"`
	Device   string     `json:"device"`
	Size     int64      `json:"size"`
	ReadOnly bool       `json:"read_only"`
	Shared   bool       `json:"shared,omitempty"`
}

// attachDevice attaches a volume to this machine and creates its device. If creating the device
// fails, the attachment is kept, because a concurrent call may be using it. secret is nil unless the
// device decrypts the volume.
func (a *app) attachDevice(ctx context.Context, c *client.Client, in *metapb.AttachRequest, d *plugin.Devices, secret map[string]string) error {
	d.TLS = credentials.ForNBD(a.identity)
	if err := d.Claim(c); err != nil {
		return err
	}
	defer d.Close()
	in.Node, in.Device, in.RecordsFormat = d.Node, true, secret != nil
	r, err := c.Attach(ctx, in)
	if err != nil {
		return err
	}
	id, err := metapb.ParseVolumeID("volume id", r.GetVolume().GetId())
	if err != nil {
		return err
	}
	device, err := d.Attach(ctx, id, in.GetReadOnly(), secret)
	if err != nil {
		fmt.Fprintf(a.err, "gabion: the volume stays attached to %s: attach it again, or detach it\n", d.Node)
		return err
	}
	if outcome := luks.RotationOutcome(secret, in.GetReadOnly()); outcome != "" {
		fmt.Fprintln(a.err, "gabion:", outcome)
	}
	if watched, err := d.Watched(false); err == nil && !watched {
		fmt.Fprintln(a.err, "gabion: the device will not reconnect after a server restart unless you run `gabion attachd`")
	}
	view := deviceView{viewVolume(r.GetVolume()), d.Node, device.Path, device.Size, device.ReadOnly, r.GetAttachment().GetShared()}
	return a.print(view, func(t *table) { t.row(view.Device) })
}

// detachDevice disconnects the volume's local device, if there is one. It returns ErrInUse and
// keeps the device if it is mounted or held open.
func (a *app) detachDevice(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse, d *plugin.Devices) error {
	id, err := metapb.ParseVolumeID("volume id", found.GetVolume().GetId())
	if err != nil {
		return err
	}
	name, err := plugin.RecordedNode(d.State)
	if err == nil && name != "" && name != d.Node {
		return nil // the consumer is not this machine
	}
	if here, err := a.devicesOf(id); err != nil || len(here) == 0 {
		return err
	}
	if err := d.Open(c); err != nil {
		if name == "" && errors.Is(err, block.ErrPrecondition) {
			return nil // a container can see its host's devices but cannot manage them
		}
		return err
	}
	defer d.Close()
	return d.Attacher.Detach(ctx, id)
}

// devicesOf returns the paths of a volume's local devices by attachment id. It queries only the
// kernel and needs no privileges.
func (a *app) devicesOf(id block.VolumeID) (map[string]string, error) {
	k := a.machine.Kernel
	if k == nil {
		k = kernel.NewLinux()
	}
	places, err := k.Places()
	if err != nil {
		return nil, err
	}
	paths := make(map[string]string)
	for _, p := range places {
		if i, ours := kernel.ParseBackend(p.Backend); ours && i.Volume == id {
			paths[i.Attachment.String()] = fmt.Sprintf("/dev/nbd%d", p.Index)
		}
	}
	return paths, nil
}

// devicesAt returns this machine's devices for an interactive command, which reports failures as
// errors and does not log.
func (a *app) devicesAt(state, node string) *plugin.Devices {
	return &plugin.Devices{State: state, Node: node, Log: slog.New(slog.DiscardHandler), Machine: a.machine}
}
