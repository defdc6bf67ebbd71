package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/storagenode"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

func addServerFlags(f *pflag.FlagSet, c *storagenode.Config) {
	f.SortFlags = false
	f.StringVar(&c.Node, "node", "", "unique, lasting `NAME` of this server (default this host's name)")
	f.StringVar(&c.Rack, "rack", "default", "`NAME` of the rack that this server fails with")
	addKubeFlags(f, &c.Kube)
	f.StringVar(&c.KubeNode, "kube-node", "", "with --rack-label: `NAME` of the Kubernetes node that this server runs on (default --node)")
	f.StringVar(&c.Data, "data", "", "`DIR` for the server's own state")
	f.StringSliceVar(&c.Disks, "disk", nil, "`DIR[,...]`, one for each disk: the root of a file system of its own")
	f.StringVar(&c.Listen, "listen", "127.0.0.1", "`ADDR` to listen on")
	f.StringVar(&c.Advertise, "advertise", "", "`HOST` that clients and other servers are told (default the one of --listen)")
	f.IntVar(&c.Ports.Metadata, "metadata-port", 7400, "`PORT` of the metadata API")
	f.IntVar(&c.Ports.Raft, "raft-port", 7401, "`PORT` of Raft")
	f.IntVar(&c.Ports.Replica, "replica-port", 7402, "`PORT` of the replica protocol")
	f.IntVar(&c.Ports.NBD, "nbd-port", 10809, "`PORT` of NBD")
	f.IntVar(&c.Ports.HTTP, "http-port", 7480, "`PORT` of metrics and health")
	f.StringVar(&c.NBDSocket, "nbd-socket", "", "`PATH` of the NBD UNIX socket (default nbd.sock in --data; none: no socket)")
	f.BoolVar(&c.Bootstrap, "bootstrap", false, "found a cluster if --data is empty; else simply start")
	f.StringVar(&c.Join, "join", "", "enter the cluster of the servers at `HOST:PORT[,...]` if --data is empty; else simply start")
	c.ExtentSize = block.DefaultExtentSize
	f.Var(sizeFlag{&c.ExtentSize}, "extent-size", "with --bootstrap: `SIZE` of the cluster's extents, a power of two, for ever")
	f.Uint32Var(&c.DefaultReplicas, "default-replicas", 3, "with --bootstrap: copies of a volume that names none")
	f.DurationVar(&c.RebuildAfter, "rebuild-after", 10*time.Minute, "copy what was on a disk to others when it failed, or its server is down, for this long; 0: never.\n"+
		"The server that leads the metadata service decides: give all the same")
	f.Var(newChoice(&c.IOMode, image.Auto.String(), image.Direct.String(), image.Buffered.String()), "io-mode",
		"how the disks' images are accessed: past the page cache (direct) or through it; auto is what suits them")
	f.BoolVar(&c.Harden, "harden", true, "prepare for memory to be short, as far as capabilities allow: stay in memory, be killed\n"+
		"last, write back without waiting for oneself (CAP_SYS_RESOURCE, CAP_IPC_LOCK)")
	f.BoolVar(&c.AllowLocalDevices, "allow-local-devices", false, "let this host's own kernel use volumes here though a disk is accessed through the page\n"+
		"cache, where write-back may wait for itself; for tests")
	f.BoolVar(&c.Insecure, "insecure", false, "listen beyond loopback, without encryption and without asking who is there")
	f.BoolVar(&c.FaultInjection, "fault-injection", false, "let the HTTP port delay and fail operations, for tests")
	addProcessFlags(f, &c.Options)
}

const serverHelp = `Run a server: its part of the metadata service, its disks, and the volumes it
serves over NBD.

The first server founds the cluster with --bootstrap, others enter it with
--join; a server that was started before simply starts again with the same
flags. Of three servers or more three have a vote in the metadata service, of
five or more five, in as many racks as there are: put them into at least three.
A server with --join and without --disk has a part in the metadata service only.

A disk is the root directory of a local file system of its own (XFS in
production); the server makes an empty one its own, and refuses what it does not
know.

SIGTERM and SIGINT end it in order, a second one at once.`

func (a *app) serverCommand() *cobra.Command {
	var c storagenode.Config
	cmd := &cobra.Command{
		Use:   "server",
		Short: "Run the server of a storage node",
		Long:  serverHelp,
		Example: `  gabion server --node n1 --rack r1 --data /var/lib/gabion --disk /disks/1,/disks/2 --bootstrap
  gabion server --node n2 --rack r2 --data /var/lib/gabion --disk /disks/1,/disks/2 --join n1:7400`,
		Args: cobra.NoArgs,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			if err := c.Complete(); err != nil {
				return err
			}
			c.Version, c.Tuning = a.version, a.tuning
			return storagenode.Run(ctx, c, a.err)
		}),
	}
	addServerFlags(cmd.Flags(), &c)
	return cmd
}
