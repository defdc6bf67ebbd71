package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/plugin"
)

const csiHelp = `Run the CSI driver: the controller, which makes volumes and gives nodes the right
to them, or the node plugin, which makes them devices of this machine and mounts
them, or both.

The node plugin needs root, the host's network and process namespaces, its mounts
(with bidirectional propagation) and --state on a file system that a reboot empties.
It may be killed, replaced or away for as long as it likes: devices and mounts
stay, and the next one takes them over.`

func (a *app) csiCommand() *cobra.Command {
	var c plugin.Config
	cmd := &cobra.Command{
		Use:     "csi",
		Short:   "Run the CSI driver",
		Long:    csiHelp,
		Example: "  gabion csi --mode controller --endpoint unix:///csi/csi.sock --server 10.0.0.1:7400,10.0.0.2:7400",
		Args:    cobra.NoArgs,
		RunE:    a.action(func(ctx context.Context, _ []string) error { return a.runPlugin(ctx, c) }),
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.Var(newChoice(&c.Mode, string(plugin.ModeAll), string(plugin.ModeController), string(plugin.ModeNode)), "mode", "which services to run")
	f.StringVar(&c.Endpoint, "endpoint", "", "`unix:///PATH` of the socket to serve")
	addCSIKubeFlags(f, &c)
	addPluginFlags(f, &c)
	return cmd
}

// addCSIKubeFlags adds the flags that mean nothing without Kubernetes.
func addCSIKubeFlags(f *pflag.FlagSet, c *plugin.Config) {
	f.StringVar(&c.RegistrationSocket, "kubelet-registration-socket", "", "`PATH` of a socket in the kubelet's directory plugins_registry, by which it finds the driver\n"+
		"(default none: node-driver-registrar does it)")
	f.BoolVar(&c.Fence, "fence-dead-nodes", false, "in a controller, when Kubernetes hears nothing of a node: take its volumes from it, then set the\n"+
		"taint node.kubernetes.io/out-of-service, so that its pods are started elsewhere")
	f.DurationVar(&c.FenceGrace, "fence-grace", 15*time.Second, "with --fence-dead-nodes: how long a node may be NotReady")
	addKubeFlags(f, &c.Kube)
}

func addPluginFlags(f *pflag.FlagSet, c *plugin.Config) {
	f.StringVar(&c.Node, "node", "", "`NAME` of this node, as volumes are published to it (default this host's name)")
	f.StringVar(&c.Rack, "rack", "default", "`NAME` of the rack that this node is in")
	f.StringVar(&c.State, "state", defaultState, "`DIR` for what is remembered of devices; on a file system that a reboot empties")
	addOutageLimitFlag(f, &c.OutageLimit)
	f.StringVar(&c.HTTPAddress, "http", "", "`HOST:PORT` of metrics and health (default none)")
	f.BoolVar(&c.Harden, "harden", true, "on a node, prepare for memory to be short, as far as capabilities allow: devices are connected\n"+
		"again without waiting for their own write-back (CAP_SYS_RESOURCE, CAP_IPC_LOCK)")
	f.BoolVar(&c.Insecure, "insecure", false, "let --http listen beyond loopback")
	f.BoolVar(&c.FaultInjection, "fault-injection", false, "let --http delay and fail operations, for tests")
	addProcessFlags(f, &c.Options)
}

// defaultState is where the devices of this machine are remembered.
const defaultState = "/run/gabion"

// runPlugin runs `gabion csi` and `gabion attachd` until ctx ends.
func (a *app) runPlugin(ctx context.Context, c plugin.Config) error {
	if err := c.Complete(a.servers); err != nil {
		return err
	}
	c.Version, c.Tuning, c.Machine = a.version, a.tuning, a.machine
	return plugin.Run(ctx, c, a.err)
}

func (a *app) attachdCommand() *cobra.Command {
	var c plugin.Config
	cmd := &cobra.Command{
		Use:   "attachd",
		Short: "Keep the devices of `gabion attach --device` connected",
		Long: `Keep this machine's devices connected to their volumes when servers restart, move
or fall silent, and end those that lost the right to theirs. Devices stay while
this is not running; requests that need another connection wait for it.

A machine that runs the CSI node plugin needs no attachd.`,
		Args: cobra.NoArgs,
		RunE: a.action(func(ctx context.Context, _ []string) error { return a.runPlugin(ctx, c) }),
	}
	cmd.Flags().SortFlags = false
	addPluginFlags(cmd.Flags(), &c)
	return cmd
}
