package attach

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/luks"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/view"
)

// deviceView is a volume's device as -o json shows it.
type deviceView struct {
	Volume   view.Volume `json:"volume"`
	Node     string      `json:"node"`
	Device   string      `json:"device"`
	Size     int64       `json:"size"`
	ReadOnly bool        `json:"read_only"`
	Shared   bool        `json:"shared,omitempty"`
}

// attachDevice attaches a volume to this machine and creates its device. If creating the device
// fails, the attachment is kept, because a concurrent call may be using it. secret is nil unless
// the device decrypts the volume.
func attachDevice(ctx context.Context, a *app.App, c *client.Client, volume *metapb.Volume, in *metapb.AttachRequest, d *plugin.Devices, secret map[string]string) error {
	if hasRole(a, metapb.Identity_CONTROLLER) {
		return fmt.Errorf("%w: controller credentials cannot open a volume: omit --device, and then repeat the command with the credentials of node:%s",
			block.ErrPermission, d.Node)
	}
	d.TLS = credentials.ForNBD(a.Identity)
	if err := d.Claim(c); err != nil {
		return err
	}
	defer d.Close()
	in.Node, in.Device, in.RecordsFormat = d.Node, true, secret != nil
	r, err := obtainAttachment(ctx, a, c, volume, in)
	if err != nil {
		return err
	}
	id, err := metapb.ParseVolumeID("volume id", r.GetVolume().GetId())
	if err != nil {
		return err
	}
	device, err := d.Attach(ctx, id, in.GetReadOnly(), secret)
	if err != nil {
		fmt.Fprintf(a.Err, "gabion: the volume stays attached to %s: attach it again, or detach it\n", d.Node)
		return err
	}
	if err := linksIn(d.State).set(volume.GetName(), device.Path); err != nil {
		return fmt.Errorf("%s is attached, but its link is missing: %w", device.Path, err)
	}
	if outcome := luks.RotationOutcome(secret, in.GetReadOnly()); outcome != "" {
		fmt.Fprintln(a.Err, "gabion:", outcome)
	}
	if watched, err := d.Watched(false); err == nil && !watched {
		fmt.Fprintln(a.Err, "gabion: the device will not reconnect after a server restart unless you run `gabion attachd`")
	}
	v := deviceView{view.VolumeOf(r.GetVolume()), d.Node, device.Path, device.Size, device.ReadOnly, r.GetAttachment().GetShared()}
	return a.Print(v, func(t *app.Table) { t.Row(v.Device) })
}

// detachDevice disconnects the volume's local device, if there is one. It returns ErrInUse and
// keeps the device if it is mounted or held open.
func detachDevice(ctx context.Context, a *app.App, c *client.Client, id block.VolumeID, volume string, d *plugin.Devices) error {
	name, err := plugin.RecordedNode(d.State)
	if err == nil && name != "" && name != d.Node {
		return nil // the consumer is not this machine
	}
	unlink := func() error {
		return linksIn(d.State).remove(func(name, _ string) bool { return name == volume })
	}
	if here, err := devicesOf(a, id); err != nil {
		return err
	} else if len(here) == 0 {
		_ = unlink() // that of a revoked device; an unprivileged user cannot remove it
		return nil
	}
	if err := d.Open(c); err != nil {
		if name == "" && errors.Is(err, block.ErrPrecondition) {
			return nil // a container can see its host's devices but cannot manage them
		}
		return err
	}
	defer d.Close()
	if err := d.Attacher.Detach(ctx, id); err != nil {
		return err
	}
	return unlink()
}

// devicesOf returns the paths of a volume's local devices by attachment id. It queries only the
// kernel and needs no privileges.
func devicesOf(a *app.App, id block.VolumeID) (map[string]string, error) {
	k := a.Machine.Kernel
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
func devicesAt(a *app.App, state, node string) *plugin.Devices {
	return &plugin.Devices{State: state, Node: node, Log: slog.New(slog.DiscardHandler), Machine: a.Machine}
}

// forcedDisconnectReason is the failure reason recorded for a device by `detach --give-up`.
const forcedDisconnectReason = "an operator disconnected it with --give-up"

// forceDisconnect disconnects a local device even if it is in use: all its requests fail and
// unflushed writes are lost. It contacts no server, because the cluster may be permanently gone.
func forceDisconnect(ctx context.Context, a *app.App, name string, d *plugin.Devices) error {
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
	if device, err := d.Attacher.Find(ctx, id); err == nil {
		if err := linksIn(d.State).remove(func(_, target string) bool { return target == device.Path }); err != nil {
			return err
		}
	}
	err = d.Attacher.Fail(ctx, id, forcedDisconnectReason)
	if errors.Is(err, block.ErrInUse) {
		fmt.Fprintf(a.Err, "gabion: %v; the device now fails all requests and disappears when its last user closes it\n", err)
	} else if err != nil {
		return err
	}
	fmt.Fprintf(a.Out, "the device of volume %s is disconnected; if the volume is still attached, run `gabion detach %[1]s` when the cluster is reachable\n", id)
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

// keyFlags says how attach treats an encrypted volume.
type keyFlags struct {
	file       string
	previous   []string
	ciphertext bool
}

func (k *keyFlags) add(f *pflag.FlagSet) {
	f.StringVar(&k.file, "key-file", "", "`FILE` with the passphrase of an encrypted volume; needs --device")
	f.StringArrayVar(&k.previous, "previous-key-file", nil, "`FILE` with a passphrase to replace by that of --key-file; may be repeated")
	f.BoolVar(&k.ciphertext, "ciphertext", false, "attach an encrypted volume without decrypting it, as a LUKS2 container")
}

// secret validates the flags and reads the key files. It returns nil if there are none.
func (k *keyFlags) secret(device bool) (map[string]string, error) {
	switch {
	case k.file == "" && len(k.previous) > 0:
		return nil, process.Usagef("--previous-key-file needs the new passphrase: add --key-file")
	case k.file == "":
		return nil, nil
	case k.ciphertext:
		return nil, process.Usagef("--ciphertext takes no passphrase: omit it or --key-file")
	case !device:
		return nil, process.Usagef("only a kernel device can decrypt a volume: add --device to --key-file")
	}
	return luks.ReadKeyFiles(k.file, k.previous)
}

// check refuses flags under which the user would store plaintext unknowingly.
func (k *keyFlags) check(v *metapb.Volume) error {
	switch expected, encrypted := k.file != "" || k.ciphertext, v.GetPolicy().GetEncrypted(); {
	case encrypted && !expected:
		return fmt.Errorf("%w: %s is encrypted: use --device --key-file FILE, or --ciphertext to get its LUKS2 container", block.ErrPrecondition, app.Label(v))
	case expected && !encrypted:
		return fmt.Errorf("%w: %s is not encrypted: omit --key-file and --ciphertext, or create a volume with --encrypted", block.ErrPrecondition, app.Label(v))
	}
	return nil
}

// links is a directory with a symbolic link from each volume's name to its device. /etc/fstab needs
// them, because device numbers change and a clone has the UUID of its source.
type links string

func linksIn(state string) links { return links(filepath.Join(state, "volumes")) }

// set links a name to a device, and removes the links of the device's earlier volumes. A name that
// is no file name gets no link.
func (l links) set(name, device string) error {
	if err := l.remove(func(other, target string) bool { return (other == name) != (target == device) }); err != nil {
		return err
	}
	if strings.Contains(name, "/") || name == "." || name == ".." {
		return nil
	}
	if err := os.MkdirAll(string(l), 0o700); err != nil {
		return err
	}
	if err := os.Symlink(device, filepath.Join(string(l), name)); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

// remove deletes the links that match.
func (l links) remove(matches func(name, target string) bool) error {
	entries, err := os.ReadDir(string(l))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		path := filepath.Join(string(l), e.Name())
		if target, _ := os.Readlink(path); matches(e.Name(), target) {
			err = errors.Join(err, os.RemoveAll(path)) // unlike Remove, it tolerates a concurrent call
		}
	}
	return err
}
