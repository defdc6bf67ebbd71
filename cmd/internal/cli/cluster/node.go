// Package cluster defines `gabion node`, `disk` and `rebalance`.
package cluster

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/view"
)

// NodeCommand returns `gabion node`.
func NodeCommand(a *app.App) *cobra.Command {
	return app.Group("node", "List, show, cordon, drain, remove and readmit the servers of the cluster",
		nodeListCommand(a), a.WithNodeArg(nodeShowCommand(a)), a.WithNodeArg(nodeReadyCommand(a)), a.WithNodeArg(cordonCommand(a)),
		a.WithNodeArg(uncordonCommand(a)), a.WithNodeArg(vacateCommand(a)), a.WithNodeArg(nodeDrainCommand(a)), a.WithNodeArg(nodeRemoveCommand(a)),
		a.WithNodeArg(nodeReadmitCommand(a)))
}

func nodeListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List nodes by name", Args: cobra.NoArgs,
		Long: "List nodes by name. SEEN is the age of the last heartbeat, and OUTDATED the number\nof stale replicas.\n\n" + drainColumnsHelp,
		RunE: a.CallAction(metapb.MetadataClient.ListNodes, func(ctx context.Context, c *client.Client, r *metapb.ListNodesResponse) error {
			disks, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
			if err != nil {
				return err
			}
			views := view.All(viewNode, r.GetNodes())
			for i := range views {
				views[i].addDrainState(disks.GetDisks())
			}
			return a.Print(views, func(t *app.Table) {
				t.Row("NAME", "RACK", "STATE", "ROLE", "SEEN", "OUTDATED", "NBD", "SOCKET", "VERSION", "LEAVING", "LEFT")
				for _, n := range views {
					leaving, left := n.drainColumns(disks.GetDisks())
					state := app.Choose(n.Up, "up", "down") + app.Choose(n.Cordoned, ",cordoned", "") +
						app.Choose(n.MaintenanceUntil.IsZero(), "", ",maintenance") + strings.TrimSuffix(","+n.Departure, ",")
					t.Row(n.Name, n.Rack, state, n.Role, app.Age(n.SeenAt), strconv.FormatInt(n.Outdated, 10), n.NBDAddress, n.NBDSocket, n.Version, leaving, left)
				}
			})
		}),
	}
}

func cordonCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "cordon NAME", Short: "Keep new data and primaries off a node", Args: nodeArgument,
		Long: `Keep new data and primaries off a node, for example before maintenance. Its
replicas stay and keep receiving writes; "gabion node drain" moves them.`,
		RunE: cordonAction(a, false),
	}
}

func uncordonCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "uncordon NAME", Short: "Allow new data and primaries on a cordoned node", Args: nodeArgument,
		RunE: cordonAction(a, true),
	}
}

func cordonAction(a *app.App, undo bool) app.RunFunc {
	return a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
		n, err := c.Cordon(ctx, &metapb.CordonRequest{Node: args[0], Undo: undo})
		if err != nil {
			return err
		}
		return a.PrintLine(viewNode(n), "node "+n.GetName()+app.Choose(n.GetCordoned(), " is cordoned", " is no longer cordoned"))
	})
}

// readyPoll is the interval between the checks of `gabion node ready`.
const readyPoll = time.Second

func nodeReadyCommand(a *app.App) *cobra.Command {
	var period time.Duration
	cmd := &cobra.Command{
		Use: "ready NAME", Short: "Check that a node is up and its replicas are in sync",
		Long: `Succeed only if the node's server is up and keeps up with the metadata log, and
all replicas on its disks are in sync. Wait for this before you restart the next
server. Before you erase a machine, use "gabion node vacate".

Primaries need some seconds to notice that a replica missed writes. While any
volume is attached, the command therefore waits until the server has run for
15 s. --timeout limits each check, not that wait.`,
		Example: "  until gabion node ready n1; do sleep 5; done",
		Args:    nodeArgument,
		RunE: a.Action(func(ctx context.Context, args []string) error {
			if period < 0 {
				return process.Usagef("--for %v: must not be negative", period)
			}
			n, settlesIn, err := readyNode(ctx, a, args[0])
			for end := time.Now().Add(max(period, settlesIn)); err == nil && time.Now().Before(end); {
				wait.Sleep(ctx, min(readyPoll, time.Until(end)))
				if n, settlesIn, err = readyNode(ctx, a, args[0]); settlesIn > time.Until(end)+readyPoll { // it has restarted again
					end = time.Now().Add(settlesIn)
				}
			}
			if err != nil {
				return err
			}
			return a.PrintLine(viewNode(n), "node "+n.GetName()+" is ready")
		}),
	}
	cmd.Flags().DurationVar(&period, "for", 0, "succeed only if the node stays ready for this long")
	return cmd
}

// readyNode returns a node if it is up and its replicas are in sync, and for how long that must
// last before it is certain.
func readyNode(ctx context.Context, a *app.App, name string) (n *metapb.Node, settlesIn time.Duration, err error) {
	err = a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		switch n, err = app.FindNode(ctx, c, name); {
		case err != nil:
			return err
		case !n.GetUp():
			return fmt.Errorf("%w: node %q is down", block.ErrUnavailable, name)
		case n.GetOutdated() > 0:
			return fmt.Errorf("%w: node %q has %s; %s", block.ErrUnavailable, name, text.Count(n.GetOutdated(), "stale replica"), resyncAdvice(ctx, c, name))
		}
		standing, err := standingOf(ctx, c, name)
		if problem := standing.GetProblem(); problem != "" {
			return fmt.Errorf("%w: node %q is not ready: %s; see `gabion status`", block.ErrUnavailable, name, problem)
		}
		settlesIn = time.Duration(standing.GetSettlesIn())
		return err
	})
	return n, settlesIn, err
}

// resyncAdvice says whether waiting will bring the outdated replicas of a node in sync.
func resyncAdvice(ctx context.Context, c metapb.MetadataClient, node string) string {
	r, _ := c.ListDisks(ctx, &metapb.ListDisksRequest{}) // without an answer the general advice applies
	for _, d := range r.GetDisks() {
		if d.GetNode() == node && d.GetState() != metapb.Disk_ONLINE {
			return fmt.Sprintf("its disk at %s is in state %q, which can keep replicas from resyncing: see `gabion status`", d.GetPath(), diskStates[d.GetState()])
		}
	}
	return "replicas resync automatically while an in-sync replica is reachable: `gabion status` shows progress and obstacles"
}

func nodeRemoveCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME", Aliases: []string{"rm"}, Short: "Remove a node from the cluster permanently",
		Long: `Remove a node from the cluster permanently. Its server must be down (no
heartbeat for ten seconds), and its disks must hold no volume data. Move the
data with "gabion node drain", which also works while the node is down.

If the node was a Raft voter, another server is promoted. Afterwards, a server
with a different data directory can reuse the name. To reinstall a node and keep
its data, use "gabion node readmit" instead.`,
		Args: nodeArgument,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			n, err := app.FindNode(ctx, c, args[0])
			if err != nil {
				return err
			}
			if _, err := c.RemoveNode(ctx, &metapb.RemoveNodeRequest{Name: args[0]}); err != nil {
				return err
			}
			adviseRotation(ctx, a, c)
			return a.PrintLine(viewNode(n), "node "+args[0]+" is removed")
		}),
	}
}

// adviseRotation follows the removal of a server, if the cluster has a CA.
func adviseRotation(ctx context.Context, a *app.App, c metapb.MetadataClient) {
	if s, err := c.GetStatus(ctx, &metapb.GetStatusRequest{}); err == nil && s.GetTlsMode() != metapb.TLSMode_TLS_OFF {
		a.Notice("the removed machine still holds the CA key. It cannot connect with TLS, but it could pose as a server to clients until you run `gabion tls rotate-ca`")
	}
}

var nodeArgument = app.ExactArgs("name one node", "NAME")

// readmissionView is the JSON of `gabion node readmit`.
type readmissionView struct {
	nodeView
	Token string `json:"token,omitempty"` // absent: TLS is off
}

func nodeReadmitCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "readmit NAME", Short: "Let a reinstalled or replaced machine join under its old name", Args: nodeArgument,
		Long: `Let a server with an empty --data join under the name of a node that is down.
The node's old data directory can never be used again.

Disks that return with the server keep their data, and resync only the writes
that they missed. The replicas of its other disks are rebuilt at once.

With TLS, the command prints the server's join token on standard output.`,
		Example: "  gabion node readmit n3\n  gabion node readmit n3 | ssh n3 'umask 077; cat > /etc/gabion-token'",
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			name := args[0]
			if _, err := app.FindNode(ctx, c, name); err != nil {
				return err
			}
			token, err := tokenIfNeeded(ctx, c) // first, because the readmission cannot be undone
			if err != nil {
				return err
			}
			n, err := c.ReadmitNode(ctx, &metapb.ReadmitNodeRequest{Name: name})
			if err != nil {
				return err
			}
			shown, next := readmissionView{viewNode(n), token}, "node "+name+" is readmitted: start its server with --join"
			if token == "" {
				return a.PrintLine(shown, next+" and an empty --data")
			}
			a.Notice(next + ", an empty --data and this token")
			a.Notice("its old data directory holds the CA key: unless that was erased, run `gabion tls rotate-ca` when the server has joined")
			return a.PrintLine(shown, token)
		}),
	}
}

// tokenIfNeeded returns a new join token, or "" if TLS is off.
func tokenIfNeeded(ctx context.Context, c *client.Client) (string, error) {
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil || status.GetTlsMode() == metapb.TLSMode_TLS_OFF {
		return "", err
	}
	token, _, err := credentials.CreateJoinToken(ctx, c, metapb.DefaultJoinTokenLifetime)
	if err != nil {
		return "", err
	}
	return token.Reveal(), nil
}

// nodeView is a node as -o json shows it; see package view for the rules.
type nodeView struct {
	Name            string    `json:"name"`
	Rack            string    `json:"rack"`
	Up              bool      `json:"up"`
	Role            string    `json:"role,omitempty"` // in the metadata service
	SeenAt          time.Time `json:"seen_at,omitzero"`
	MetadataAddress string    `json:"metadata_address"`
	RaftAddress     string    `json:"raft_address"`
	ReplicaAddress  string    `json:"replica_address"`
	NBDAddress      string    `json:"nbd_address"`
	NBDSocket       string    `json:"nbd_socket,omitempty"`
	FeatureLevel    uint32    `json:"feature_level"`
	Version         string    `json:"version"`
	Outdated        int64     `json:"outdated"` // replicas on its disks that are missing writes
	Drained         bool      `json:"drained"`  // true if set on any of its disks
	Lost            bool      `json:"lost"`     // true if set on any of its disks
	Left            int64     `json:"left"`     // sum over its disks
	Cordoned        bool      `json:"cordoned"`

	MaintenanceUntil time.Time `json:"maintenance_until,omitzero"` // its own, or the cluster's
	Departure        string    `json:"departure,omitempty"`        // stopping, leaving or gone
}

// The names of enumerated values, as tables and JSON show them.
var (
	roles           = map[metapb.Node_Role]string{metapb.Node_LEADER: "leader", metapb.Node_VOTER: "voter", metapb.Node_LEARNER: "learner"}
	departureStages = map[metapb.Departure_Stage]string{
		metapb.Departure_STOPPING: "stopping", metapb.Departure_LEAVING: "leaving", metapb.Departure_GONE: "gone",
	}
)

func viewNode(n *metapb.Node) nodeView {
	return nodeView{
		Name: n.GetName(), Rack: n.GetRack(), Up: n.GetUp(), Role: roles[n.GetRole()], SeenAt: view.Time(n.GetSeenAt()),
		MetadataAddress: n.GetMetadataAddress(), RaftAddress: n.GetRaftAddress(), ReplicaAddress: n.GetReplicaAddress(),
		NBDAddress: n.GetNbdAddress(), NBDSocket: n.GetNbdSocket(), FeatureLevel: n.GetFeatureLevel(), Version: n.GetVersion(),
		Outdated: n.GetOutdated(), Cordoned: n.GetCordoned(), MaintenanceUntil: view.Time(n.GetMaintenanceUntil()), Departure: departureStages[n.GetDeparture().GetStage()],
	}
}
