package cli

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/plugin"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const attachHelp = `Attach a volume to a consumer (a client host) and print the NBD URI to connect
to. On the server's own host, the second line is the URI of its UNIX socket.
Further lines name other servers, which the client can use if the first one
fails. Each URI contains the secret token that grants access to the volume.

With TLS, the URIs start with nbds:// and name a directory with the consumer's
credentials, which this command creates or renews. The last line then holds the
same as options for qemu. The UNIX socket needs no credentials.

Attaching again prints the same URI. A second consumer is refused until the
first is detached, unless both are read-only or both use --shared. Snapshots are
always read-only.

With --shared, several consumers can write at once, as in the live migration of
a virtual machine. They must coordinate their writes and bypass their page
caches. Never mount ext4 or XFS from a volume that another consumer writes to.

With --device, the kernel of this machine connects to the volume and the command
prints the path of the block device. This requires root and the nbd module. Run
"gabion attachd" to reconnect the device when servers restart.

An encrypted volume needs --device and --key-file. The first attach sets its
passphrase. To change it, attach again with --previous-key-file.`

func (a *app) attachCommand() *cobra.Command {
	var nbdDir, node, state string
	var readOnly, shared, device bool
	var outage time.Duration
	var keys keyFlags
	cmd := &cobra.Command{
		Use:   "attach NAME",
		Short: "Attach a volume to a consumer and print its NBD URI or device",
		Long:  attachHelp,
		Example: `  nbdinfo "$(gabion attach db | head -n 1)"
  qemu-img info $(gabion attach db | tail -n 1)
  mkfs.ext4 $(gabion attach db --device)`,
		RunE: a.action(func(ctx context.Context, args []string) error {
			consumer, err := plugin.ConsumerName(state, node)
			if err != nil {
				return err
			}
			if shared && len(keys.previous) > 0 {
				return process.Usagef("a passphrase cannot be changed while other consumers may use the volume: omit --shared or --previous-key-file")
			}
			secret, err := keys.secret(device)
			if err != nil {
				return err
			}
			return a.withVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				if err := keys.check(found.GetVolume()); err != nil {
					return err
				}
				if err := a.identity.Renew(ctx, c); err != nil && !isUnstored(err) { // learns whether NBD is plain
					return err
				}
				in := &metapb.AttachRequest{
					Volume: byID(found), Node: consumer, ReadOnly: readOnly || found.GetVolume().GetSnapshot(), Shared: shared, KnowsEncryption: true,
				}
				if device {
					d := a.devicesAt(state, consumer)
					d.OutageLimit = outage
					return a.attachDevice(ctx, c, in, d, secret)
				}
				return a.attachExport(ctx, c, in, nbdDir)
			})
		}),
	}
	f := cmd.Flags()
	f.StringVar(&node, "node", "", "name of the consumer (default this host's name)")
	f.BoolVar(&readOnly, "read-only", false, "attach the volume read-only")
	f.BoolVar(&shared, "shared", false, "let other consumers that use --shared read and write the volume too")
	f.StringVar(&nbdDir, "nbd-credentials", "", "with TLS: `DIR` for the NBD client's credentials, or \"none\" to create none\n(default ~/.config/gabion/nbd/CLUSTER/node-NAME)")
	f.BoolVar(&device, "device", false, "create a block device on this machine and print its path")
	f.StringVar(&state, "state", defaultState, "`DIR` that holds the state of this machine's devices")
	addOutageLimitFlag(f, &outage)
	keys.add(f)
	return cmd
}

func (a *app) detachCommand() *cobra.Command {
	var node, state string
	var giveUp bool
	cmd := &cobra.Command{
		Use:   "detach NAME",
		Short: "Detach a volume from a consumer",
		Long: `Detach a volume from a consumer. When the command returns, the consumer's
connections are closed, its requests have completed, and its URI is invalid. If
the volume has a device on this machine, the device is disconnected first; the
command fails if the device is mounted or held open.

With --give-up, NAME is a device path or a volume id, and the device is
disconnected even if it is mounted: all its requests fail and unflushed writes
are lost. This contacts no server. Use it when the cluster is permanently gone.`,
		RunE: a.action(func(ctx context.Context, args []string) error {
			if giveUp {
				return a.giveUp(ctx, args[0], a.devicesAt(state, node))
			}
			consumer, err := plugin.ConsumerName(state, node)
			if err != nil {
				return err
			}
			return a.withVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				held, err := a.attachmentOf(found, consumer)
				if err != nil {
					return err
				}
				if err := a.detachDevice(ctx, c, found, a.devicesAt(state, consumer)); err != nil {
					return err
				}
				if _, err := c.Detach(ctx, &metapb.DetachRequest{Volume: byID(found), Node: consumer, AttachmentId: held}); err != nil {
					return err
				}
				return a.printVolume(found.GetVolume(), label(found.GetVolume())+" is detached from "+consumer)
			})
		}),
	}
	f := cmd.Flags()
	f.StringVar(&node, "node", "", "name of the consumer (default this host's name)")
	f.StringVar(&state, "state", defaultState, "`DIR` that holds the state of this machine's devices")
	f.BoolVar(&giveUp, "give-up", false, "disconnect a local device even if it is in use and no server is reachable")
	return cmd
}

// attachmentOf returns the id of the consumer's attachment, or "" if the volume has none. It fails
// if only other consumers are attached. The API would report success in that case, which would hide
// a forgotten --node.
func (a *app) attachmentOf(v *metapb.GetVolumeResponse, consumer string) (string, error) {
	var others []string
	for _, t := range v.GetAttachments() {
		if t.GetNode() == consumer {
			return t.GetId(), nil
		}
		others = append(others, t.GetNode())
	}
	if len(others) == 0 {
		return "", nil
	}
	remedy, err := a.detachAdvice(v)
	if err != nil {
		return "", err
	}
	return "", fmt.Errorf("%w: volume %s is attached to %s, not to %s: %s",
		block.ErrInUse, text.Quote(v.GetVolume().GetName()), strings.Join(others, ", "), consumer, remedy)
}

// detachAdvice returns the remedy for a volume that is attached only to other consumers. A local
// device identifies this machine's attachment. If that attachment is gone, the remaining ones are
// in use elsewhere, so the advice must not be to detach them.
func (a *app) detachAdvice(v *metapb.GetVolumeResponse) (string, error) {
	id, err := metapb.ParseVolumeID("volume id", v.GetVolume().GetId())
	if err != nil {
		return "", err
	}
	here, err := a.devicesOf(id)
	if err != nil {
		return "", err
	}
	for _, t := range v.GetAttachments() {
		if _, mine := here[t.GetId()]; mine || len(here) == 0 {
			return fmt.Sprintf("add --node %s to detach that consumer", t.GetNode()), nil
		}
	}
	stale := slices.Min(slices.Collect(maps.Values(here)))
	return fmt.Sprintf("%s on this machine belongs to a revoked attachment: disconnect it with `gabion detach --give-up %s`", stale, stale), nil
}
