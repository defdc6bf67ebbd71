// Package daemons defines `gabion server`, `csi` and `attachd`, with `doctor`, which checks their
// host, and `demo`, which starts some.
package daemons

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/hostcheck"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/storagenode"
)

func addServerFlags(f *pflag.FlagSet, c *storagenode.Config) {
	f.SortFlags = false
	f.StringVar(&c.Node, "node", "", "unique, permanent `NAME` of this server (default this host's name)")
	f.StringVar(&c.Rack, "rack", "default", "`NAME` of this server's rack (its failure domain)")
	addKubeFlags(f, &c.Kube)
	f.StringVar(&c.KubeNode, "kube-node", "", "with --rack-label: `NAME` of the Kubernetes node that this server runs on (default --node)")
	f.StringVar(&c.Data, "data", "", "`DIR` for the server's own state")
	f.StringSliceVar(&c.Disks, "disk", nil, "`PATH[,...]` with one entry per disk: the root directory of a dedicated file system,\nor a block device, which is formatted if it is blank")
	f.StringSliceVar(&c.Overwrite, "overwrite", nil, "format a device of --disk although it has unknown data with this `FINGERPRINT`,\nwhich its refusal names")
	c.TrimInterval = rawdisk.DefaultTrimInterval
	f.Var(app.IntervalFlag(&c.TrimInterval), "trim-interval", "trim the block devices this often; 0 disables this")
	f.Var(app.DiskTypeFlag(&c.DiskType), "disk-type", "type of this server's disks; auto detects nvme, ssd or hdd for each")
	f.BoolVar(&c.RequireMounts, "require-mounts", false, "turn an empty directory into a disk only if it is a mount point")
	f.StringSliceVar(&c.AcceptedRisks, "accept-risk", strings.FieldsFunc(os.Getenv("GABION_ACCEPT_RISK"), func(r rune) bool { return r == ',' }),
		"do not warn in \"gabion status\" of these host checks, `CHECK[,...]`: "+strings.Join(hostcheck.Risks(), ", ")+";\n"+
			"the environment variable GABION_ACCEPT_RISK sets the default")
	f.StringVar(&c.Listen, "listen", "127.0.0.1", "`ADDR` to listen on")
	f.StringVar(&c.Advertise, "advertise", "", "`HOST` at which clients and other servers reach this server, or a subnet such as 10.1.0.0/16\n"+
		"that selects one of this machine's addresses (default from --listen)")
	f.IntVar(&c.Ports.Metadata, "metadata-port", 7400, "`PORT` for the metadata API")
	f.IntVar(&c.Ports.Raft, "raft-port", 7401, "`PORT` for Raft")
	f.IntVar(&c.Ports.Replica, "replica-port", 7402, "`PORT` for the replica protocol")
	f.IntVar(&c.Ports.NBD, "nbd-port", 10809, "`PORT` for NBD")
	f.IntVar(&c.Ports.HTTP, "http-port", 7480, "`PORT` for metrics and health checks")
	f.StringVar(&c.NBDSocket, "nbd-socket", "", "`PATH` of the NBD UNIX socket, or none to disable it (default nbd.sock in --data)")
	f.BoolVar(&c.Bootstrap, "bootstrap", false, "create a new cluster if --data is empty; otherwise start normally")
	f.StringVar(&c.Join, "join", "", "join the cluster at `HOST:PORT[,...]` if --data is empty; otherwise start normally")
	f.BoolVar(&c.Readmit, "readmit", false, "with --join and an empty --data: replace the server of the same name if it is down,\nwithout \"gabion node readmit\"")
	c.ExtentSize = block.DefaultExtentSize
	f.Var(app.SizeFlag(&c.ExtentSize, units.ParseSize), "extent-size", "with --bootstrap: `SIZE` of an extent; a power of two that cannot be changed later")
	f.Uint32Var(&c.DefaultReplicas, "default-replicas", 3, "number of replicas of a new volume that specifies none. In an existing cluster,\n"+
		"it applies when all servers are up, and those that have this flag agree")
	f.Uint32Var(&c.OvercommitLimit, "overcommit-limit", 0, "provision at most `RATIO` times each node's capacity, a whole number; 1 forbids overcommit.\n"+
		"The Raft leader's value applies (default 10, and at least 64TiB per node)")
	f.Var(app.IntervalFlag(&c.DeleteRetention), "delete-retention", "how long a deleted volume can be undeleted, such as 1d; 0 removes it at once.\n"+
		"The Raft leader's value applies (default 1d; a cluster from an earlier release keeps its own)")
	f.DurationVar(&c.RebuildAfter, "rebuild-after", 10*time.Minute, "rebuild a replica elsewhere after it has been missing, and not catching up, for this long;\n"+
		"0 disables this. The Raft leader's value applies, so use the same value on all servers")
	f.DurationVar(&c.LocalityAfter, "locality-after", 10*time.Minute, "move a replica of a volume with --locality consumer after its consumer has stayed on a node for this long.\n"+
		"The Raft leader's value applies")
	addChecksumFlags(f, c)
	f.StringVar(&c.BackupTargets, "backup-targets", "", "YAML `FILE` that names the cluster's backup targets; read again at every use.\n"+
		"Any server may run a backup or a restore, so give all servers the same targets")
	f.StringVar(&c.BackupPolicies, "backup-policies", "", "YAML `FILE` with backup policies, which the Raft leader keeps set; read again every few seconds")
	f.Var(app.Flag(&c.BackupRate, "RATE", block.FormatSize, units.ParseRate), "backup-rate",
		"limit for the volume data of all backups, restores and verifications on this server,\n"+
			"such as 100MiB/s (default no limit)")
	f.Var(app.NewChoice(&c.IOMode, image.Auto.String(), image.Direct.String(), image.Buffered.String()), "io-mode",
		"how to access image files: direct bypasses the page cache, buffered uses it,\n"+
			"auto means buffered")
	f.BoolVar(&c.Harden, "harden", true, "protect the process from memory pressure: lock its memory, lower its OOM score and avoid\n"+
		"writeback deadlocks (best effort; needs CAP_SYS_RESOURCE and CAP_IPC_LOCK)")
	f.BoolVar(&c.AllowLocalDevices, "allow-local-devices", false, "allow kernel devices on this host even if a disk uses buffered I/O, which can\n"+
		"deadlock writeback (for tests)")
	addServerTLSFlags(f, &c.TLS)
	addEnrollmentFlags(f, &c.KubeTrust, "publish the TLS mode and CA in the ConfigMap\n"+
		"NAME-trust, and admit the pods of the ServiceAccounts NAME-server, -controller and -node")
	f.BoolVar(&c.Insecure, "insecure", false, "create or join a cluster without TLS or authentication; does not turn a cluster's TLS off")
	f.BoolVar(&c.FaultInjection, "fault-injection", false, "allow injecting delays and errors through the HTTP port (for tests)")
	addProcessFlags(f, &c.Options)
}

func addChecksumFlags(f *pflag.FlagSet, c *storagenode.Config) {
	c.ChecksumCache, c.ScrubInterval = image.DefaultChecksumCache, service.DefaultScrubInterval
	f.Var(app.SizeFlag(&c.ChecksumCache, parseCacheSize), "checksum-cache", "memory for block checksums; a fixed limit for all disks and volumes of this server")
	f.Var(app.IntervalFlag(&c.ScrubInterval), "scrub-interval", "scrub every volume and snapshot this often; 0 disables this. The Raft leader's value applies")
	f.Uint32Var(&c.CorruptionLimit, "corruption-limit", service.DefaultCorruptionLimit, "drain a disk after this many incidents of corruption in 7 days; 0 disables this.\n"+
		"The Raft leader's value applies")
}

func addServerTLSFlags(f *pflag.FlagSet, c *storagenode.TLSConfig) {
	f.Var(app.NewChoice(&c.Use, storagenode.TLSAuto, storagenode.TLSOn, storagenode.TLSStored), "tls",
		"whether to run in an existing cluster whose TLS is off: auto does if --listen is a loopback\n"+
			"address, stored does at any address, and on never does")
	f.StringVar(&c.JoinTokenFile, "join-token-file", "", "with --join: `FILE` with the output of \"gabion token create\" (default the environment\n"+
		"variable "+storagenode.JoinTokenVariable+"); read only until the server has joined")
	f.StringVar(&c.Dir, "tls-dir", "", "`DIR` with tls.crt, tls.key and ca.crt of your own CA; reloaded when they change")
	f.BoolVar(&c.PlainNBD, "plain-nbd", false, "with --bootstrap: allow NBD clients without TLS, for a trusted network")
	c.CertificateLifetime = metapb.DefaultCertificateLifetime
	f.Var(app.LifetimeFlag(&c.CertificateLifetime), "certificate-lifetime", "with --bootstrap: how long certificates are valid; they are renewed after half of it")
}

const serverHelp = `Run a storage server. It takes part in the metadata service, stores replicas on
its disks, and serves volumes over NBD.

Start the first server with --bootstrap and the others with --join. Restart a
server with the same flags. Clusters of three or four servers have three Raft
voters; larger clusters have five. Voters are spread across racks, so use at
least three racks. A server with --join and no --disk stores only metadata.

A new cluster requires TLS, unless you pass --insecure. The first server creates
its CA, and the others join with a token from "gabion token create".

A disk is the root directory of a dedicated local file system (XFS in
production). The server initializes an empty disk and refuses one with unknown
contents. "gabion disk add" and "gabion disk remove" override --disk, also after
a restart.

A disk can also be a block device. A server that runs as root formats it with XFS
if it is blank, and mounts it by UUID at every start. For any other server, run
"gabion disk prepare" first, and "gabion disk keeper" beside it.

SIGTERM or SIGINT starts a graceful shutdown; a second signal exits immediately.`

// ServerCommand returns `gabion server`.
func ServerCommand(a *app.App) *cobra.Command {
	var c storagenode.Config
	cmd := &cobra.Command{
		Use:   "server",
		Short: "Run the server of a storage node",
		Long:  serverHelp,
		Example: `  gabion server --node n1 --rack r1 --data /var/lib/gabion --disk /disks/1,/disks/2 \
    --listen 10.0.0.1 --bootstrap
  gabion server --node n2 --rack r2 --data /var/lib/gabion --disk /disks/1,/disks/2 \
    --listen 10.0.0.2 --join 10.0.0.1:7400 --join-token-file token`,
		Args: cobra.NoArgs,
		PreRun: func(cmd *cobra.Command, _ []string) {
			cmd.Flags().Visit(func(f *pflag.Flag) { c.Given = append(c.Given, f.Name) })
		},
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			if err := c.Complete(); err != nil {
				return err
			}
			c.Version, c.Tuning = a.Version, a.Tuning
			return storagenode.Run(ctx, c, a.Err)
		}),
	}
	addServerFlags(cmd.Flags(), &c)
	return cmd
}

func parseCacheSize(s string) (int64, error) {
	n, err := units.ParseSize(s)
	if err == nil && n < image.MinChecksumCache {
		return 0, fmt.Errorf("must be %s or more", block.FormatSize(image.MinChecksumCache))
	}
	return n, err
}

func addProcessFlags(f *pflag.FlagSet, c *process.Options) {
	f.Var(app.NewChoice(&c.LogLevel, "info", "debug", "warn", "error"), "log-level", "minimum severity to log")
	f.Var(app.NewChoice(&c.LogFormat, "auto", "text", "json"), "log-format", "log format; auto is text on a terminal and JSON otherwise")
	f.DurationVar(&c.Grace, "grace", 10*time.Second, "time limit for a graceful shutdown")
}

func addKubeFlags(f *pflag.FlagSet, k *racklabel.Options) {
	f.StringVar(&k.RackLabel, "rack-label", "", "`KEY` of the Kubernetes node label that names the rack, such as\n"+
		"topology.kubernetes.io/zone; read at startup, overrides --rack")
	f.BoolVar(&k.RackOptional, "rack-optional", false, "with --rack-label: if the node lacks the label, start without a rack, and adopt the label\nwhen it is added")
	f.StringVar(&k.ConfigFile, "kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
}

// addEnrollmentFlags adds the flags with which a pod gets its identity.
func addEnrollmentFlags(f *pflag.FlagSet, o *kubetrust.Options, effect string) {
	f.Var(&o.Release, "kube-trust", "`NAMESPACE/NAME` of the chart's installation: "+effect)
	f.StringVar(&o.TokenFile, "kube-token-file", "/var/run/secrets/gabion/token", "with --kube-trust: `FILE` with this pod's ServiceAccount token for the audience\ncsi.gabion.dev")
}
