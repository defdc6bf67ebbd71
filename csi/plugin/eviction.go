package plugin

import (
	"context"
	"strings"

	"github.com/gabion-storage/gabion/csi/kube/eviction"
)

func (p *Plugin) guardServers(ctx context.Context) {
	g := eviction.Guard{API: p.kubeAPI, Cluster: p.client, Log: p.log, RebootTime: p.RebootTime}
	g.Namespace, g.StatefulSet, _ = strings.Cut(p.GuardServers.String(), "/")
	g.Run(ctx)
}
