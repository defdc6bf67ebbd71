package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// security decides how the plugin connects. It is a credentials.Source or a kubetrust.Enrollment.
type security interface {
	socket.PlainNBDPolicy // of metadata connections
	DialOptions() []grpc.DialOption
	// Run keeps the credentials valid until ctx ends.
	Run(ctx context.Context, api metapb.MetadataClient, log *slog.Logger)
}

// dial creates the metadata client. It waits neither for the servers nor for Kubernetes.
func (p *Plugin) dial(ctx context.Context) (err error) {
	plugin := p.enrollee()
	stored, enrolled := kubetrust.Enrolled(plugin.Dir)
	switch {
	case p.KubeTrust.Enabled():
		p.security, err = kubetrust.OpenEnrollment(plugin)
	case enrolled && p.Credentials == "":
		p.security = credentials.At(stored)
		p.misconfigured = fmt.Errorf("%w: this node has used TLS, but --kube-trust is missing: restore the chart values `insecure` and `servers`, "+
			"or remove %s if that cluster no longer exists", block.ErrPrecondition, plugin.Dir)
		p.log.Error("continuing with the stored credentials", "err", p.misconfigured)
	default:
		var source *credentials.Source
		source, err = credentials.Find(ctx, p.Credentials, p.servers)
		source.CheckOwnerOf(p.GuessedServer)
		p.security = source
	}
	if err != nil {
		return err
	}
	p.client, err = client.Dial(p.servers, p.security.DialOptions()...)
	return err
}

// securityProblem returns why the plugin cannot connect, now or after the next reboot.
func (p *Plugin) securityProblem() error {
	_, err := p.security.ClientTLS()
	return errors.Join(p.misconfigured, err)
}

func (p *Plugin) enrollee() kubetrust.Plugin {
	id := &metapb.Identity{Role: metapb.Identity_NODE, Name: p.Node}
	if Mode(p.Mode) == ModeController {
		id.Role = metapb.Identity_CONTROLLER
	}
	return kubetrust.Plugin{
		Options: p.KubeTrust, Kubeconfig: p.Kube.ConfigFile, Identity: id, Servers: p.servers,
		Dir: filepath.Join(p.State, "tls", id.GetRole().Text()),
	}
}
