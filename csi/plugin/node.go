package plugin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/csi/kubelet"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/share"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// openNodeService creates the CSI Node service for this machine.
func (p *Plugin) openNodeService(context.Context) error {
	p.stager = node.New(node.Config{
		Name: p.Node, Rack: p.Rack, MaxVolumes: p.MaxVolumes,
		Attacher: p.Devices.Attacher,
		Volumes:  p.Devices.metadata,
		Mounter:  mount.NewLinux(),
		StateDir: filepath.Join(p.State, "csi"),
		Log:      p.log,
	})
	return nil
}

// registerWithKubelet lets the kubelet find the driver.
func (p *Plugin) registerWithKubelet(context.Context) error {
	l, err := listenForRoot(p.RegistrationSocket, "--kubelet-registration-socket")
	if err != nil {
		return err
	}
	p.registration = kubelet.New(p.socket, p.Node, p.log)
	p.serve(p.registration.Serve, l)
	return nil
}

// unregisterFromKubelet removes the registration socket, so the kubelet stops calling the driver.
func (p *Plugin) unregisterFromKubelet(context.Context) error {
	p.registration.Stop()
	return nil
}

// announcer registers this node as a consumer that volumes can be attached to. A publish can then
// refuse a wrong node name, and enforce the node's volume limit.
type announcer struct {
	api      metapb.MetadataClient
	consumer *metapb.Consumer
	log      *slog.Logger
}

func (p *Plugin) announcer() *announcer {
	return &announcer{
		api: p.client, log: p.log,
		consumer: &metapb.Consumer{Name: p.Node, Rack: p.Rack, MaxVolumes: cmp.Or(p.MaxVolumes, node.MaxVolumes)},
	}
}

// announceEvery is the interval between registrations. Repeating them repairs metadata that was
// restored from an older backup.
const announceEvery = time.Minute

// run registers until ctx ends. A refusal is logged and retried only at the normal interval,
// because it takes an operator or an upgrade to resolve.
func (a *announcer) run(ctx context.Context) {
	lastLogged := ""
	for ctx.Err() == nil {
		err := apiclient.Retry(ctx, func() error {
			err := a.once(ctx)
			if lastLogged == "" && apiclient.Transient(err) && ctx.Err() == nil {
				lastLogged = err.Error()
				a.log.Warn("cannot register this node with the metadata service; retrying", "node", a.consumer.GetName(), "err", err)
			}
			return err
		})
		switch {
		case ctx.Err() != nil:
		case err == nil && lastLogged != "":
			a.log.Info("this node is registered with the metadata service again", "node", a.consumer.GetName())
			lastLogged = ""
		case err != nil && lastLogged != err.Error():
			lastLogged = err.Error()
			a.log.Error("the metadata service refuses this node's registration", "node", a.consumer.GetName(), "err", err)
		}
		wait.Sleep(ctx, announceEvery)
	}
}

func (a *announcer) once(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	_, err := a.api.RegisterConsumer(ctx, a.consumer)
	return err
}

// rackChangeAdvice is the advice logged when the rack of a node has changed.
const rackChangeAdvice = "if the kubelet refuses the driver, remove the label " + driver.TopologyRack + " from the Node object; " +
	"volumes with access: rack stay in their rack, so pods that use them must run there"

// errLabelled ends a plugin that started without a rack. Its successor registers with the rack.
var errLabelled = errors.New("this node now has a rack label")

func (p *Plugin) rackFinder() *racklabel.Finder {
	return &racklabel.Finder{
		Options: p.Kube, Node: p.Node, CacheFile: filepath.Join(p.State, "rack"), ChangeAdvice: rackChangeAdvice, WaitFor: p.WaitFor, Log: p.log,
	}
}

// findRack reads the label of the Node object that names this node's rack.
func (p *Plugin) findRack(ctx context.Context) error {
	rack, err := p.rackFinder().Find(ctx)
	p.Rack, p.unlabelled = cmp.Or(rack, p.Rack), rack == ""
	return err
}

// awaitRack ends the plugin when its missing label appears, because the kubelet reads a driver's
// topology only when it registers.
func (p *Plugin) awaitRack(ctx context.Context) {
	if p.unlabelled && p.rackFinder().Await(ctx) != "" {
		p.group.Fail(errLabelled)
	}
}

// topologyDriver is the topology key of a node without a rack. The provisioner needs some key. A
// placeholder for the rack would not do: the kubelet refuses a driver that changes a key's value,
// but accepts a new key, and volumes would be confined to a rack that later disappears.
const topologyDriver = "topology.gabion.dev/driver"

// rackless is the Node service of a node without a rack.
type rackless struct{ csispec.NodeServer }

func (r rackless) NodeGetInfo(ctx context.Context, in *csispec.NodeGetInfoRequest) (*csispec.NodeGetInfoResponse, error) {
	info, err := r.NodeServer.NodeGetInfo(ctx, in)
	if err == nil {
		info.AccessibleTopology = &csispec.Topology{Segments: map[string]string{topologyDriver: driver.Name}}
	}
	return info, err
}

// completeNFS validates --nfs, --nfs-address and --nfs-port.
func (c *Config) completeNFS() error {
	serves := c.NFS && Mode(c.Mode).node()
	switch address, err := netip.ParseAddr(c.NFSAddress); {
	case !serves && c.NFSAddress != "":
		return process.Usagef("--nfs-address requires --nfs, and --mode node or --mode all")
	case serves && (err != nil || address.IsUnspecified()):
		return process.Usagef("--nfs-address %.60q: a node plugin with --nfs needs the IP address at which other nodes reach it", c.NFSAddress)
	}
	return nil
}

// openShares adopts the shared volumes of an earlier process.
func (p *Plugin) openShares(context.Context) error {
	dir := filepath.Join(p.State, "nfs")
	if !p.NFS {
		records, err := share.Records(dir)
		if n := len(records); n > 0 {
			err = fmt.Errorf("%w: this node has mounted %d shared file systems, but --nfs is missing: restore the chart value nfs.enabled", block.ErrPrecondition, n)
		}
		if err != nil { // the plugin still serves its block volumes
			p.misconfigured = errors.Join(p.misconfigured, err)
			p.log.Error("the I/O of shared file systems waits", "err", err)
		}
		return nil
	}
	gateway, err := daemon.ListenTCP(p.NFSAddress, int(p.NFSPort), "--nfs-port")
	if err != nil {
		return err
	}
	shares, err := share.Open(share.Config{
		Node: p.Node, Gateway: gateway, StateDir: dir, API: p.client, Block: p.stager, Devices: p.Devices.Attacher,
		OutageLimit: p.OutageLimit, Log: p.log,
	})
	if err != nil {
		return errors.Join(err, gateway.Close())
	}
	p.Devices.shares.Store(shares)
	p.registry.MustRegister(process.Collector(shares.Metrics))
	return nil
}

func (p *Plugin) runShares(ctx context.Context) {
	if shares := p.Devices.shares.Load(); shares != nil {
		shares.Run(ctx)
	}
}

// guarded is the devices' metadata. It shows each answer to the exports of shared volumes first.
type guarded struct{ *Devices }

func (d guarded) Attachment(ctx context.Context, id block.VolumeID) (kernel.Attachment, error) {
	a, err := d.metadata.Attachment(ctx, id)
	if shares := d.shares.Load(); shares != nil && (err == nil || errors.Is(err, block.ErrNotFound)) {
		shares.Guard(id, a)
	}
	return a, err
}
