package plugin

import (
	"cmp"
	"context"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/gabion-storage/gabion/csi/kubelet"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/wait"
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
