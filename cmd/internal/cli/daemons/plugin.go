package daemons

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/claimevents"
	"github.com/gabion-storage/gabion/csi/kube/scaler"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/apiclient"
)

const csiHelp = `Run the CSI controller, the node plugin, or both. The controller creates volumes
and attaches them to nodes. The node plugin connects them as block devices on
this machine and mounts them.

The node plugin needs root, the host's network and PID namespaces, the host's
mounts with bidirectional propagation, and --state on a file system that is
cleared on reboot. Devices and mounts remain while the plugin is stopped, for
any length of time, and the next plugin process adopts them.`

// CSICommand returns `gabion csi`.
func CSICommand(a *app.App) *cobra.Command {
	var c plugin.Config
	cmd := &cobra.Command{
		Use:     "csi",
		Short:   "Run the CSI driver",
		Long:    csiHelp,
		Example: "  gabion csi --mode controller --endpoint unix:///csi/csi.sock --server 10.0.0.1:7400,10.0.0.2:7400",
		Args:    cobra.NoArgs,
		RunE:    a.Action(func(ctx context.Context, _ []string) error { return runPlugin(ctx, a, c) }),
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.Var(app.NewChoice(&c.Mode, string(plugin.ModeAll), string(plugin.ModeController), string(plugin.ModeNode)), "mode", "which services to run")
	f.StringVar(&c.Endpoint, "endpoint", "", "`unix:///PATH` of the socket to serve")
	f.StringVar(&c.EncryptionSecretDir, "encryption-secret-dir", "", "node only: `DIR` with the passphrase files for encrypted volumes whose StorageClass names\nno secret")
	AddCSIKubeFlags(f, &c)
	AddPluginFlags(f, &c)
	cmd.AddCommand(checkUninstallCommand(a), countServersCommand(a))
	return cmd
}

func checkUninstallCommand(a *app.App) *cobra.Command {
	var kubeconfig string
	cmd := &cobra.Command{
		Use:   "check-uninstall",
		Short: "Fail while Kubernetes claims are bound to Gabion volumes",
		Long: `Exit with 1 and name the claims if a PersistentVolume of this driver is bound, or
if the Kubernetes API does not answer. The chart runs this before it is
uninstalled. It needs permission to list PersistentVolumes, and no server.`,
		Args: cobra.NoArgs,
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			ctx, cancel := apiclient.WithLimit(ctx, a.Timeout)
			defer cancel()
			if err := plugin.CheckUninstall(ctx, kubeconfig); err != nil {
				return err
			}
			return a.PrintLine(struct{}{}, "No claim is bound to a Gabion volume.")
		}),
	}
	cmd.Flags().StringVar(&kubeconfig, "kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
	return cmd
}

// AddCSIKubeFlags adds the flags that apply only under Kubernetes.
func AddCSIKubeFlags(f *pflag.FlagSet, c *plugin.Config) {
	f.StringVar(&c.RegistrationSocket, "kubelet-registration-socket", "", "`PATH` of a socket in the kubelet's plugins_registry directory, to register the driver\n"+
		"(default none: node-driver-registrar registers it)")
	f.BoolVar(&c.Fence, "fence-dead-nodes", false, "controller only: when a node stops reporting to Kubernetes, revoke its attachments, then\n"+
		"taint it node.kubernetes.io/out-of-service so that its pods are rescheduled")
	f.DurationVar(&c.FenceGrace, "fence-grace", 15*time.Second, "with --fence-dead-nodes: how long a node may be NotReady before it is fenced")
	f.Var(&c.ScaleServers, "scale-servers", "controller only: `NAMESPACE/STATEFULSET` of the servers; keep its replicas equal to the\n"+
		"number of nodes that can run its pods")
	f.Var(&c.GuardServers, "guard-servers", "controller only: `NAMESPACE/STATEFULSET` of the servers; label a pod when its eviction or\n"+
		"update is safe, and remove the servers of deleted nodes")
	f.Var(app.LifetimeFlag(&c.RebootTime), "reboot-time", "with --guard-servers: a drained node returns within this time, so its data stays\n"+
		"(default none: it may never return)")
	f.Var(&c.ClaimEvents, "claim-events", "controller only: `NAMESPACE/NAME` of the installation; record each volume's claim, and\n"+
		"report lost redundancy and failing backups as events on it, while holding the Lease NAME-claim-events")
	f.DurationVar(&c.ClaimEventInterval, "claim-event-interval", claimevents.DefaultInterval, "with --claim-events: how often to check; a change is reported after four intervals")
	f.BoolVar(&c.LenientCapacity, "lenient-capacity", false, "controller only: report capacity even for a StorageClass with invalid parameters, so\n"+
		"that its claims get an event that names them")
	f.Uint32Var(&c.MaxVolumes, "max-volumes", 0, "node only: attach at most `N` volumes to this node (default 250, the maximum)")
	f.BoolVar(&c.NFS, "nfs", false, "support ReadWriteMany file systems, which one node exports to the others with NFS")
	f.StringVar(&c.NFSAddress, "nfs-address", "", "node only, with --nfs: the `IP` address at which other nodes reach this one")
	f.Uint16Var(&c.NFSPort, "nfs-port", 7403, "the `PORT` at that address")
	addKubeFlags(f, &c.Kube)
	addEnrollmentFlags(f, &c.KubeTrust, "take the TLS mode and CA from the ConfigMap\n"+
		"NAME-trust, enroll with this pod's token, and keep the credentials in --state")
}

// AddPluginFlags adds the flags that csi and attachd share.
func AddPluginFlags(f *pflag.FlagSet, c *plugin.Config) {
	f.StringVar(&c.Node, "node", "", "`NAME` under which volumes are attached to this node (default this host's name)")
	f.StringVar(&c.Rack, "rack", "default", "`NAME` of the rack that this node is in")
	f.StringVar(&c.State, "state", app.DefaultState, "`DIR` that holds the state of this machine's devices; must be cleared on reboot")
	app.AddOutageLimitFlag(f, &c.OutageLimit)
	f.StringVar(&c.HTTPAddress, "http", "", "`HOST:PORT` for metrics and health checks (default none)")
	f.BoolVar(&c.Harden, "harden", true, "node only: protect the process from memory pressure, so that reconnecting a device does\n"+
		"not wait for its own writeback (best effort; needs CAP_SYS_RESOURCE and CAP_IPC_LOCK)")
	f.BoolVar(&c.Insecure, "insecure", false, "allow a non-loopback --http address without TLS or authentication")
	f.BoolVar(&c.FaultInjection, "fault-injection", false, "allow injecting delays and errors through --http (for tests)")
	addProcessFlags(f, &c.Options)
}

// runPlugin runs `gabion csi` and `gabion attachd` until ctx ends.
func runPlugin(ctx context.Context, a *app.App, c plugin.Config) error {
	c.Credentials, c.GuessedServer = a.Credentials, a.Guessed
	if err := c.Complete(a.Servers); err != nil {
		return err
	}
	c.Version, c.Tuning, c.Machine = a.Version, a.Tuning, a.Machine
	return plugin.Run(ctx, c, a.Err)
}

// AttachdCommand returns `gabion attachd`.
func AttachdCommand(a *app.App) *cobra.Command {
	var c plugin.Config
	cmd := &cobra.Command{
		Use:   "attachd",
		Short: "Keep the devices of `gabion attach --device` connected",
		Long: `Reconnect this machine's devices when a server restarts or stops responding, or
a volume's primary moves. Disconnect devices whose attachment was revoked.
Devices remain while attachd is stopped, but requests that need a new connection
wait until it runs again.

A machine that runs the CSI node plugin does not need attachd.`,
		Args: cobra.NoArgs,
		RunE: a.Action(func(ctx context.Context, _ []string) error { return runPlugin(ctx, a, c) }),
	}
	cmd.Flags().SortFlags = false
	AddPluginFlags(cmd.Flags(), &c)
	return cmd
}

// countServersCommand is for the chart's start script, which must hear from every storage node
// before it bootstraps a cluster.
func countServersCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "count-servers NAMESPACE/STATEFULSET",
		Short:  "Print the number of server pods that the storage nodes need",
		Args:   cobra.ExactArgs(1),
		Hidden: true,
	}
	kubeconfig := cmd.Flags().String("kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		var target scaler.Target
		if err := target.Set(args[0]); err != nil {
			return process.Usagef("%.60q %v", args[0], err)
		}
		api, err := kube.Connect(*kubeconfig)
		if err != nil {
			return err
		}
		defer func() { _ = api.Close() }()
		count, err := scaler.Count(ctx, api, target)
		if err != nil {
			return fmt.Errorf("cannot count the storage nodes: %w", err)
		}
		_, err = fmt.Fprintln(a.Out, count)
		return err
	})
	return cmd
}
