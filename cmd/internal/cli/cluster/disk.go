package cluster

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/rawdisk"
)

// DiskCommand returns `gabion disk`.
func DiskCommand(a *app.App) *cobra.Command {
	return app.Group("disk", "List, add, drain, replace and remove the disks of the cluster",
		diskListCommand(a), diskAddCommand(a), a.WithDiskArg(diskSetCommand(a)), a.WithDiskArg(diskDrainCommand(a)),
		a.WithDiskArg(diskReplaceCommand(a)), a.WithDiskArg(diskRemoveCommand(a)),
		diskPrepareCommand(a), diskKeeperCommand(a), diskHoldCommand(a), diskForgetCommand(a))
}

const diskArgumentHelp = `DISK is NODE:DEVICE, NODE:PATH, a serial number, or a unique prefix of a disk id:
see "gabion disk list".`

var diskArgument = app.ExactArgs("name one disk, as NODE:PATH or by its id", "DISK")

// pathArgument checks the path of a new disk. It is on the server's machine, so it cannot be
// relative.
func pathArgument(path string) error {
	if !filepath.IsAbs(path) {
		return fmt.Errorf("PATH %.60q: must be an absolute path on the node", path)
	}
	return process.CheckPath("PATH", path)
}

const damageHelp = `DAMAGE is the number of corrupt blocks, damaged checksum pages and read errors since
the disk's server started, such as 12/0/1.`

const latencyHelp = `WRITE and FLUSH are mean latencies at the disk in the last 5 to 10 seconds. PROBE is
that of a flushed write of 4 KiB, which the server makes every second, also to an
idle disk.`

// damage returns the DAMAGE column, which is empty for a sound disk.
func (d *diskView) damage() string {
	return app.Choose(d.CorruptBlocks+d.DamagedChecksumPages+d.ReadErrors == 0, "", fmt.Sprintf("%d/%d/%d", d.CorruptBlocks, d.DamagedChecksumPages, d.ReadErrors))
}

func diskListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List disks by node and path", Args: cobra.NoArgs,
		Long: "List disks by node and path.\n\n" + drainColumnsHelp + "\n\n" + damageHelp + "\n\n" + latencyHelp,
		RunE: a.CallAction(metapb.MetadataClient.ListDisks, func(_ context.Context, _ *client.Client, r *metapb.ListDisksResponse) error {
			views := view.All(viewDisk, r.GetDisks())
			for i, d := range views {
				views[i].Space, views[i].Latency = view.SpaceOf(r.GetSpaces()[d.ID]), view.LatencyOf(r.GetLatencies()[d.ID])
			}
			slices.SortFunc(views, func(a, b diskView) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Path, b.Path)) })
			return a.Print(views, func(t *app.Table) {
				t.Row("NODE", "PATH", "STATE", "CAPACITY", "AVAILABLE", "MODE", "ID", "LEAVING", "LEFT", "TYPE", "DAMAGE", "DEVICE", "SERIAL", "WRITE", "FLUSH", "PROBE", "PROBLEM")
				for _, d := range views {
					if d.Node == "" && d.Lost && d.Left == 0 && !d.Swapping { // it left with its machine
						continue
					}
					leaving, left := drainColumns(d.Drained, d.Lost, d.Left)
					t.Row(cmp.Or(d.Node, d.LastNode), d.Path, cmp.Or(d.Impairment, app.Choose(d.Swapping, "released", d.State)),
						block.FormatSize(d.Capacity), block.FormatSize(d.Available), d.IOMode, d.ID, leaving, left, d.Type, d.damage(), d.Device, d.Serial,
						view.Seconds(d.Latency.Write), view.Seconds(d.Latency.Flush), view.Seconds(d.Latency.Probe), d.Problem)
				}
			})
		}),
	}
}

func diskAddCommand(a *app.App) *cobra.Command {
	var in metapb.AddDiskRequest
	cmd := &cobra.Command{
		Use: "add NODE PATH", Short: "Add a disk to a running server",
		Long: `Add a disk to a running server. PATH is an empty directory on that node, normally
the root of a dedicated XFS file system, or a disk that was removed from this
cluster. The server remembers the disk, so its flags need no change. As in
other commands, you can also write NODE:PATH.

PATH can also be a block device, which the server formats with XFS if it is blank.
If the server does not run as root, its disk keeper must allow that device.`,
		Example: "  gabion disk add n1 /disks/2\n  gabion disk add n1 /dev/sdc",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				if node, path, ok := strings.Cut(args[0], ":/"); ok {
					args = []string{node, "/" + path}
				}
			}
			if len(args) != 2 {
				return fmt.Errorf("name a node and a directory on it: %s NODE PATH", cmd.CommandPath())
			}
			in.Node, in.Path = args[0], args[1]
			return pathArgument(in.GetPath())
		},
		ValidArgsFunction: app.FirstArgument(a.CompleteNode),
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			d, err := c.AddDisk(ctx, &in)
			if err != nil {
				return err
			}
			return printDisk(a, d, fmt.Sprintf("is added: %s, %s", block.FormatSize(d.GetCapacity()), describeType(d)))
		}),
	}
	cmd.Flags().Var(app.DiskTypeFlag(&in.Type), "type", "type of the disk (default the server's --disk-type, or detected)")
	addOverwriteFlag(cmd, &in.Overwrite)
	return cmd
}

func diskSetCommand(a *app.App) *cobra.Command {
	var diskType string
	cmd := &cobra.Command{
		Use: "set DISK --type NAME", Short: "Change the type of a disk", Args: diskArgument,
		Long: "Change the type of a disk. Volumes that require its former type move to other disks.\n" + diskArgumentHelp,
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if !cmd.Flags().Changed("type") {
			return process.Usagef("nothing to change: add --type NAME")
		}
		return withDisk(ctx, a, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
			d, err := c.SetDisk(ctx, &metapb.SetDiskRequest{Disk: d.GetId(), Type: diskType})
			if err != nil {
				return err
			}
			return printDisk(a, d, "has "+describeType(d))
		})
	})
	cmd.Flags().Var(app.DiskTypeFlag(&diskType), "type", "nvme, ssd, hdd or a name of your own; auto returns to the type that the server reports")
	return cmd
}

func diskRemoveCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove DISK", Aliases: []string{"rm"}, Short: "Remove a disk, so that it can be unmounted", Args: diskArgument,
		Long: `Remove a disk from its server, so that it can be unmounted. A working disk must be
empty: use "gabion disk drain" first. A failed disk can be removed if working disks
hold all its data in sync; its replicas are then rebuilt at once.

Gabion unmounts a device that it has mounted. No files are deleted, and
"gabion disk add" puts the disk back.
` + diskArgumentHelp,
		RunE: a.Action(func(ctx context.Context, args []string) error {
			return withDisk(ctx, a, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
				if _, err := c.RemoveDisk(ctx, &metapb.RemoveDiskRequest{Disk: d.GetId()}); err != nil {
					return err
				}
				d.Removed = true
				return printDisk(a, d, "is removed, and "+afterRemoval(d))
			})
		}),
	}
}

// withDisk is like WithClient, for a command whose argument names a disk.
func withDisk(ctx context.Context, a *app.App, text string, f func(context.Context, *client.Client, *metapb.Disk) error) error {
	return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		d, err := app.FindDisk(ctx, c, text)
		if err != nil {
			return err
		}
		return f(ctx, c, d)
	})
}

func printDisk(a *app.App, d *metapb.Disk, outcome string) error {
	return a.PrintLine(viewDisk(d), "disk "+metadata.DiskName(d)+" "+outcome)
}

func describeType(d *metapb.Disk) string {
	name := placement.DiskType(d)
	return app.Choose(name == "", "no type", "type "+name)
}

// afterRemoval says what the operator can do with a removed disk.
func afterRemoval(d *metapb.Disk) string {
	return app.Choose(d.GetLocation().GetManaged(), "can be pulled", "can be unmounted")
}

func addOverwriteFlag(cmd *cobra.Command, fingerprint *string) {
	parse := func(s string) (string, error) { return s, rawdisk.CheckFingerprints(s) }
	cmd.Flags().Var(app.Flag(fingerprint, "FINGERPRINT", strings.Clone, parse), "overwrite",
		"format the device although it has unknown data with this fingerprint, which its refusal names")
}

// diskView is a disk as -o json shows it; see package view for the rules.
type diskView struct {
	ID        string `json:"id"`
	Node      string `json:"node"`
	Path      string `json:"path"`
	State     string `json:"state"`
	Problem   string `json:"problem,omitempty"`
	Capacity  int64  `json:"capacity"`
	Available int64  `json:"available"`
	IOMode    string `json:"io_mode"`
	Reflink   bool   `json:"reflink"`
	Drained   bool   `json:"drained"` // a drain was requested; complete when Left is 0
	Lost      bool   `json:"lost"`    // unavailable for longer than --rebuild-after
	Left      int64  `json:"left"`    // extent groups still to move off the disk

	MaxFileSize int64  `json:"max_file_size,omitempty"` // bytes; absent: unknown
	Type        string `json:"type,omitempty"`          // absent: unknown
	Removed     bool   `json:"removed,omitempty"`       // listed until its replicas are rebuilt
	Impairment  string `json:"impairment,omitempty"`    // hung, slow, failing, unreachable or flapping

	Space   *view.Space  `json:"space,omitempty"`  // only in `disk list`
	Latency view.Latency `json:"latency,omitzero"` // likewise

	// Where it was last seen; absent: unknown.
	Device   string `json:"device,omitempty"`
	Serial   string `json:"serial,omitempty"`
	LastNode string `json:"last_node,omitempty"` // of a disk without a node
	Swapping bool   `json:"swapping,omitempty"`  // it is removed, and awaits its successor

	// Totals since its server started.
	CorruptBlocks        uint64 `json:"corrupt_blocks"`
	DamagedChecksumPages uint64 `json:"damaged_checksum_pages"`
	ReadErrors           uint64 `json:"read_errors"`
	// Incidents holds the times of the newest incidents of corruption, which outlast restarts.
	Incidents []time.Time `json:"incidents,omitempty"`
}

var diskStates = map[metapb.Disk_State]string{metapb.Disk_ONLINE: "online", metapb.Disk_FAILED: "failed", metapb.Disk_FULL: "full"}

func viewDisk(d *metapb.Disk) diskView {
	return diskView{
		ID: d.GetId(), Node: d.GetNode(), Path: d.GetPath(), State: diskStates[d.GetState()], Problem: d.GetProblem(),
		Capacity: d.GetCapacity(), Available: d.GetAvailable(), IOMode: d.GetIoMode(), Reflink: d.GetReflink(),
		Drained: d.GetDrained(), Lost: d.GetLost(), Left: d.GetExtentGroups(), MaxFileSize: d.GetMaxFileSize(),
		Type: placement.DiskType(d), Removed: d.GetRemoved(), Impairment: app.Choose(d.Impaired(), strings.ToLower(d.GetImpairment().String()), ""),
		Device: d.GetLocation().GetDevice(), Serial: d.GetLocation().GetSerial(), LastNode: app.Choose(d.GetNode() == "", d.LastNode(), ""), Swapping: d.GetSwapping(),
		CorruptBlocks: d.GetErrors().GetCorruptBlocks(), DamagedChecksumPages: d.GetErrors().GetDamagedPages(), ReadErrors: d.GetErrors().GetReadErrors(),
		Incidents: view.All(view.Time, d.GetCorruption().GetIncidents()),
	}
}
