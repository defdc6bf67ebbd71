package plugin

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"

	"github.com/gabion-storage/gabion/csi/share"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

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
