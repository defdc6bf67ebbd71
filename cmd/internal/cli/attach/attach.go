// Package attach defines `gabion attach` and `detach`, for NBD clients and kernel devices.
package attach

import (
	"context"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/cli/security"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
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
prints the path of the block device, to which /run/gabion/volumes/NAME links.
This requires root and the nbd module. Run "gabion attachd" to reconnect the
device when servers restart.

With node credentials, the command attaches nothing. It prints the URI, or
creates the device, of an attachment that an administrator made for this host.

An encrypted volume needs --device and --key-file. The first attach sets its
passphrase. To change it, attach again with --previous-key-file.`

// request holds the flags of `gabion attach`.
type request struct {
	nbdDir, node, state            string
	readOnly, shared, device, wait bool
	outage                         time.Duration
	keys                           keyFlags
	secret                         map[string]string // of keys, once they are read
}

// Command returns `gabion attach`.
func Command(a *app.App) *cobra.Command {
	var r request
	cmd := &cobra.Command{
		Use:   "attach NAME",
		Short: "Attach a volume to a consumer and print its NBD URI or device",
		Long:  attachHelp,
		Example: `  nbdinfo "$(gabion attach db | head -n 1)"
  qemu-img info $(gabion attach db | tail -n 1)
  mkfs.ext4 $(gabion attach db --device)`,
		RunE: r.waiting(a, a.Action(func(ctx context.Context, args []string) error { return r.run(ctx, a, args[0]) })),
	}
	f := cmd.Flags()
	f.StringVar(&r.node, "node", "", "name of the consumer (default this host's name)")
	f.BoolVar(&r.readOnly, "read-only", false, "attach the volume read-only")
	f.BoolVar(&r.shared, "shared", false, "let other consumers that use --shared read and write the volume too")
	f.StringVar(&r.nbdDir, "nbd-credentials", "", "with TLS: `DIR` for the NBD client's credentials, or \"none\" to create none\n(default ~/.config/gabion/nbd/CLUSTER/node-NAME)")
	f.BoolVar(&r.device, "device", false, "create a block device on this machine and print its path")
	f.BoolVar(&r.wait, "wait", false, "retry while the cluster or the volume is unavailable; --timeout limits each attempt")
	f.StringVar(&r.state, "state", app.DefaultState, "`DIR` that holds the state of this machine's devices")
	app.AddOutageLimitFlag(f, &r.outage)
	r.keys.add(f)
	return a.WithVolumeArg(cmd)
}

// waiting implements --wait. It repeats the whole action, which also looks for this machine's server.
func (r *request) waiting(a *app.App, action app.RunFunc) app.RunFunc {
	return func(cmd *cobra.Command, args []string) error {
		if !r.wait {
			return action(cmd, args)
		}
		return apiclient.Retry(cmd.Context(), func() error {
			err := action(cmd, args)
			if apiclient.Transient(err) {
				a.Notice("retrying: " + err.Error())
			}
			return err
		})
	}
}

func (r *request) run(ctx context.Context, a *app.App, name string) (err error) {
	if _, err := plugin.ConsumerName(r.state, r.node); err != nil { // before any server is asked
		return err
	}
	if r.shared && len(r.keys.previous) > 0 {
		return process.Usagef("a passphrase cannot be changed while other consumers may use the volume: omit --shared or --previous-key-file")
	}
	if r.secret == nil { // a key file may be a pipe, so --wait must not read it again
		if r.secret, err = r.keys.secret(r.device); err != nil {
			return err
		}
	}
	return a.WithVolume(ctx, name, func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
		return r.attach(ctx, a, c, found)
	})
}

func (r *request) attach(ctx context.Context, a *app.App, c *client.Client, found *metapb.GetVolumeResponse) error {
	if err := r.keys.check(found.GetVolume()); err != nil {
		return err
	}
	if err := a.Identity.Renew(ctx, c); err != nil && !app.IsUnstored(err) { // learns whether NBD is plain
		return err
	}
	consumer, err := consumerName(a, r.state, r.node)
	if err != nil {
		return err
	}
	in := &metapb.AttachRequest{
		Volume: app.RefByID(found), Node: consumer, ReadOnly: r.readOnly || found.GetVolume().GetSnapshot(), Shared: r.shared, KnowsEncryption: true,
	}
	if !r.device {
		return attachExport(ctx, a, c, found.GetVolume(), in, r.nbdDir)
	}
	d := devicesAt(a, r.state, consumer)
	d.OutageLimit = r.outage
	return attachDevice(ctx, a, c, found.GetVolume(), in, d, r.secret)
}

// DetachCommand returns `gabion detach`.
func DetachCommand(a *app.App) *cobra.Command {
	var node, state string
	var giveUp bool
	cmd := &cobra.Command{
		Use:   "detach NAME",
		Short: "Detach a volume from a consumer",
		Long: `Detach a volume from a consumer. When the command returns, the consumer's
connections are closed, its requests have completed, and its URI is invalid. If
the volume has a device on this machine, the device is disconnected first; the
command fails if the device is mounted or held open. With node credentials, the
command only disconnects the device, and fails for another consumer.

With --give-up, NAME is a device path or a volume id, and the device is
disconnected even if it is mounted: all its requests fail and unflushed writes
are lost. This contacts no server. Use it when the cluster is permanently gone.`,
		RunE: a.Action(func(ctx context.Context, args []string) error {
			if giveUp {
				return forceDisconnect(ctx, a, args[0], devicesAt(a, state, node))
			}
			if _, err := plugin.ConsumerName(state, node); err != nil { // before any server is asked
				return err
			}
			return a.WithVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				consumer, err := consumerName(a, state, node)
				if err != nil {
					return err
				}
				return detach(ctx, a, c, found, devicesAt(a, state, consumer))
			})
		}),
	}
	f := cmd.Flags()
	f.StringVar(&node, "node", "", "name of the consumer (default this host's name)")
	f.StringVar(&state, "state", app.DefaultState, "`DIR` that holds the state of this machine's devices")
	f.BoolVar(&giveUp, "give-up", false, "disconnect a local device even if it is in use and no server is reachable")
	return a.WithVolumeArg(cmd)
}

// detach disconnects the volume's local device and ends the attachment. Node credentials may do
// only the first.
func detach(ctx context.Context, a *app.App, c *client.Client, found *metapb.GetVolumeResponse, d *plugin.Devices) error {
	if err := checkOwnConsumer(a, d); err != nil {
		return err
	}
	v := found.GetVolume()
	id, err := metapb.ParseVolumeID("volume id", v.GetId())
	if err != nil {
		return err
	}
	held, err := attachmentOf(a, id, found, d.Node)
	if err != nil {
		return err
	}
	if err := detachDevice(ctx, a, c, id, v.GetName(), d); err != nil {
		return err
	}
	if hasRole(a, metapb.Identity_NODE) {
		return a.PrintVolume(v, app.Label(v)+" has no device on this machine now; node credentials cannot end an attachment")
	}
	if _, err := c.Detach(ctx, &metapb.DetachRequest{Volume: app.RefByID(found), Node: d.Node, AttachmentId: held}); err != nil {
		return err
	}
	return a.PrintVolume(v, app.Label(v)+" is detached from "+d.Node)
}

// attachmentOf returns the id of the consumer's attachment, or "" if the volume has none. It fails
// if only other consumers are attached. The API would report success in that case, which would hide
// a forgotten --node.
func attachmentOf(a *app.App, id block.VolumeID, v *metapb.GetVolumeResponse, consumer string) (string, error) {
	var others []string
	for _, t := range metapb.OnePerNode(v.GetAttachments()) {
		if t.GetNode() == consumer {
			return t.GetId(), nil
		}
		others = append(others, t.GetNode())
	}
	if len(others) == 0 {
		return "", nil
	}
	here, err := devicesOf(a, id)
	if err != nil {
		return "", err
	}
	return "", fmt.Errorf("%w: volume %s is attached to %s, not to %s: %s",
		block.ErrInUse, text.Quote(v.GetVolume().GetName()), strings.Join(others, ", "), consumer, detachAdvice(v, here))
}

// detachAdvice returns the remedy for a volume that is attached only to other consumers. A local
// device identifies this machine's attachment. If that attachment is gone, the remaining ones are
// in use elsewhere, so the advice must not be to detach them.
func detachAdvice(v *metapb.GetVolumeResponse, here map[string]string) string {
	for _, t := range v.GetAttachments() {
		if _, mine := here[t.GetId()]; mine || len(here) == 0 {
			return fmt.Sprintf("add --node %s to detach that consumer", t.GetNode())
		}
	}
	stale := slices.Min(slices.Collect(maps.Values(here)))
	return fmt.Sprintf("%s on this machine belongs to a revoked attachment: disconnect it with `gabion detach --give-up %s`", stale, stale)
}

type attachView struct {
	Volume      view.Volume            `json:"volume"`
	Attached    view.Attachment        `json:"attachment"`
	URI         string                 `json:"uri"`
	SocketURI   string                 `json:"socket_uri,omitempty"`      // on the server's host
	Others      []string               `json:"other_uris,omitempty"`      // servers that relay and can take over
	Credentials string                 `json:"nbd_credentials,omitempty"` // the directory that the URIs name
	QEMU        *apiclient.QEMUOptions `json:"qemu,omitempty"`
}

// attachExport attaches a volume, and prints how an NBD client reaches it.
func attachExport(ctx context.Context, a *app.App, c *client.Client, volume *metapb.Volume, in *metapb.AttachRequest, dir string) error {
	if !hasRole(a, metapb.Identity_CONTROLLER) && !hasRole(a, metapb.Identity_NODE) {
		if err := security.CheckNBDAccess(ctx, a, c, in.GetNode(), dir); err != nil {
			return err
		}
	}
	r, err := obtainAttachment(ctx, a, c, volume, in)
	if err != nil {
		return err
	}
	if hasRole(a, metapb.Identity_CONTROLLER) { // it gets no token, and so no URI
		v := attachView{Volume: view.VolumeOf(r.GetVolume()), Attached: view.AttachmentOf(r.GetAttachment())}
		return a.PrintLine(v, fmt.Sprintf("%s is attached to %s: get its URI with the credentials of node:%[2]s",
			app.Label(r.GetVolume()), in.GetNode()))
	}
	access, err := security.NBDAccess(ctx, a, c, r, dir)
	if err != nil {
		a.Notice("the volume stays attached to " + in.GetNode() + ": attach it again, or detach it")
		return err
	}
	view, err := viewAttach(r, access)
	if err != nil {
		return err
	}
	return a.Print(view, func(t *app.Table) {
		for _, uri := range slices.Concat([]string{view.URI, view.SocketURI}, view.Others) {
			if uri != "" {
				t.Row(uri)
			}
		}
		if view.QEMU != nil {
			t.Line(view.QEMU.CommandLine())
		}
	})
}

// otherServers is the maximum number of fallback URIs that attach prints.
const otherServers = 2

func viewAttach(r *metapb.AttachResponse, access apiclient.NBDAccess) (attachView, error) {
	v := attachView{
		Volume:   view.VolumeOf(r.GetVolume()),
		Attached: view.AttachmentOf(r.GetAttachment()),
	}
	if len(r.GetEndpoints()) == 0 {
		return v, fmt.Errorf("%w: no server can serve volume %s now: check `gabion node list`", block.ErrUnavailable, text.Quote(r.GetVolume().GetName()))
	}
	e := r.GetEndpoints()[0]
	v.URI, v.QEMU, v.Credentials = access.URI(r, e), access.QEMU(r, e), access.Dir
	for _, other := range r.GetEndpoints()[1:] {
		if !other.GetUnreachable() && len(v.Others) < otherServers {
			v.Others = append(v.Others, access.URI(r, other))
		}
	}
	if isLocalSocket(e) {
		v.SocketURI = apiclient.SocketURI(r, e)
	}
	return v, nil
}

// isLocalSocket reports whether the endpoint has an address of this host and its socket exists.
func isLocalSocket(e *metapb.Endpoint) bool {
	found, err := os.Stat(e.GetNbdSocket())
	if err != nil || found.Mode().Type() != os.ModeSocket {
		return false
	}
	host, _, err := net.SplitHostPort(e.GetNbdAddress())
	return err == nil && isOwnAddress(host)
}

func isOwnAddress(host string) bool {
	if daemon.IsLoopback(host) {
		return true
	}
	if name, err := os.Hostname(); err == nil && name == host {
		return true
	}
	own, err := process.HasAddress(net.ParseIP(host))
	return err == nil && own
}
