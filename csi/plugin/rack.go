package plugin

import (
	"cmp"
	"context"
	"errors"
	"path/filepath"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
)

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
