package volume

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const volumeListHelp = `List volumes by name. PATTERN selects whole names with the shell's *, ? and [...].
A volume is listed if it passes all filters. HEALTH is one of:

  healthy    all replicas are in sync
  slow       a request has waited for 5 s or more; "gabion volume show" says for what
  resyncing  a replica is catching up or being rebuilt
  degraded   a replica is missing, and nothing is replacing it yet
  damaged    some blocks are lost or conflict; the others are served
  blocked    I/O cannot proceed

BACKUP is the age of the newest good backup in the servers' targets. It is "never"
before a schedule's first backup, "lost" if all are missing or damaged, "unknown"
if the target cannot be checked, "checking" until a new Raft leader has done so,
and "-" without a backup or a schedule.`

const usageHelp = `USED is the disk space of all replicas, including blocks that snapshots or clones
share. EXCLUSIVE is the part that nothing else shares, which deletion would free;
it is "-" until every replica has been measured. Both lag behind recent writes.`

func listCommand(a *app.App) *cobra.Command {
	var filter volumeFilter
	cmd := &cobra.Command{
		Use: "list [PATTERN]", Aliases: []string{"ls"}, Short: "List volumes with their health, primary and consumers",
		Long:    volumeListHelp + "\n\n" + usageHelp,
		Example: "  gabion volume list --health unhealthy\n  gabion volume list 'db-*' --node n2\n  gabion volume list --claim shop/orders",
		Args:    filter.patternArgument, ValidArgsFunction: a.CompleteVolume,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			if err := filter.resolve(ctx, c); err != nil {
				return err
			}
			volumes, err := app.ListVolumes(ctx, c)
			if err != nil {
				return err
			}
			volumes = slices.DeleteFunc(volumes, func(v view.ListedVolume) bool { return !filter.passes(&v) })
			return a.Print(volumes, func(t *app.Table) { showVolumeList(t, volumes) })
		}),
	}
	addVolumeFilter(cmd, &filter)
	return cmd
}

func showVolumeList(t *app.Table, volumes []view.ListedVolume) {
	t.Row("NAME", "SIZE", "USED", "REPLICAS", "HEALTH", "PRIMARY", "CONSUMER", "CLAIM", "SPREAD", "ACCESS", "DURABILITY", "TYPE", "EXCLUSIVE", "AGE", "ID", "BACKUP")
	for _, v := range volumes {
		wanted := cmp.Or(v.WantedPolicy, &v.Policy)
		t.Row(text.Quote(v.Name), sizeCell(&v.Volume), block.FormatSize(v.Used), describeTransition(v.Replicas, wanted.Replicas),
			v.Health, v.PrimaryNode(), consumerCell(v.Consumers()), app.ClaimCell(v.Claim.String()), v.Spread, v.Access,
			describeTransition(v.Durability, wanted.Durability), cmp.Or(v.Type, metapb.AnyDiskType), measuredSize(v.Exclusive), app.Age(v.CreatedAt), v.ID,
			backupCell(&v.Volume, time.Now()))
	}
}

// backupCell returns the age of the newest good backup, and any problem of the schedule, in one word.
func backupCell(v *view.Volume, now time.Time) string {
	if v.Restorability == nil || v.Restorability.State == view.NoBackup {
		return ""
	}
	cell, s := v.Restorability.State, cmp.Or(cmp.Or(v.Schedules, &view.Schedules{}).Backup, &view.Schedule{})
	switch cell {
	case view.Restorable:
		cell = app.Age(v.Restorability.TakenAt)
	case view.AwaitsFirst:
		cell = "never"
	}
	switch {
	case s.Error != "":
		cell += "(failing)"
	case !s.DeadlineAt.IsZero() && now.After(s.DeadlineAt):
		cell += "(overdue)"
	}
	return cell
}

// consumerCell names at most two consumers, so that one shared volume does not widen the table.
func consumerCell(nodes []string) string {
	const named = 2
	cell := strings.Join(view.All(text.Quote, nodes[:min(len(nodes), named)]), ",")
	if len(nodes) > named {
		cell += fmt.Sprintf(",+%d", len(nodes)-named)
	}
	return cell
}

// sizeCell returns a volume's size for a listing. It marks a volume that is not loaded yet, in one
// word, so that columns can still be counted.
func sizeCell(v *view.Volume) string {
	l, size := v.Load, v.Size
	if l == nil || l.State == view.LoadFinished {
		return block.FormatSize(size)
	}
	if v.Standby != nil {
		return block.FormatSize(size) + "(standby)"
	}
	return fmt.Sprintf("%s(%s)", block.FormatSize(size), app.Choose(l.State == view.LoadRunning || l.State == view.LoadFilling, l.State, "load-"+l.State))
}

// volumeFilter holds the filters of `gabion volume list`. An empty field passes every volume.
type volumeFilter struct {
	pattern                 string
	health                  []string
	node, primary, consumer string
	disk                    string
	namespace, claim        string

	nodeDisks []*metapb.Disk // set by resolve, like namedDisk
	namedDisk *metapb.Disk
}

const unhealthy = "unhealthy"

func addVolumeFilter(cmd *cobra.Command, filter *volumeFilter) {
	f := cmd.Flags()
	f.Var(app.Flag(new(string), "STATE[,...]", strings.Clone, filter.addHealth), "health", "list only volumes in one of these states; unhealthy means any but healthy")
	f.Var(app.NameFlag(&filter.node), "node", "list only volumes with a replica or their primary on this `NODE`")
	f.Var(app.NameFlag(&filter.primary), "primary", "list only volumes whose primary is this `NODE`")
	f.Var(app.NameFlag(&filter.consumer), "consumer", "list only volumes that are attached to this `HOST`")
	f.Var(app.NameFlag(&filter.disk), "disk", "list only volumes with a replica on this `DISK` (NODE:PATH, or an id prefix)")
	addNamespaceFilter(cmd, &filter.namespace, "is")
	f.Var(app.NameFlag(&filter.claim), "claim", "list only volumes of the Kubernetes claim `[NAMESPACE/]NAME`")
	states := cobra.FixedCompletions(healthChoices(), cobra.ShellCompDirectiveNoFileComp)
	_ = cmd.RegisterFlagCompletionFunc("health", states) // fails only for an unknown flag
}

func (f *volumeFilter) patternArgument(_ *cobra.Command, args []string) error {
	switch len(args) {
	case 0:
		return nil
	case 1:
		f.pattern = args[0]
	default:
		return fmt.Errorf("unexpected argument %.40q: give one pattern, and quote it for the shell", args[1])
	}
	if _, err := matchName(f.pattern, ""); err != nil || f.pattern == "" {
		return fmt.Errorf("%.60q is not a pattern: write one such as 'db-*', and escape a literal [ or \\ with \\", f.pattern)
	}
	return nil
}

// matchName is path.Match, except that wildcards match a slash too. No name contains a NUL.
func matchName(pattern, name string) (bool, error) {
	return path.Match(strings.ReplaceAll(pattern, "/", "\x00"), strings.ReplaceAll(name, "/", "\x00"))
}

// resolve looks up the nodes and the disk, so that a misspelt name fails instead of matching
// nothing.
func (f *volumeFilter) resolve(ctx context.Context, c *client.Client) (err error) {
	if f.primary != "" {
		if _, err := app.FindNode(ctx, c, f.primary); err != nil {
			return err
		}
	}
	if f.node != "" {
		if _, f.nodeDisks, err = app.FindNodeAndDisks(ctx, c, f.node); err != nil {
			return err
		}
	}
	if f.disk != "" {
		f.namedDisk, err = app.FindDisk(ctx, c, f.disk)
	}
	return err
}

func (f *volumeFilter) passes(v *view.ListedVolume) bool {
	named, _ := matchName(f.pattern, v.Name) // patternArgument has checked it
	claim := v.Claim
	return (f.pattern == "" || named) &&
		(f.health == nil || slices.Contains(f.health, v.Health) || v.Slow && slices.Contains(f.health, view.Slow) ||
			v.Health != view.Healthy && slices.Contains(f.health, unhealthy)) &&
		(f.node == "" || v.PrimaryNode() == f.node || v.HasReplicaOn(f.nodeDisks...)) &&
		(f.primary == "" || v.PrimaryNode() == f.primary) &&
		(f.consumer == "" || slices.Contains(v.Consumers(), f.consumer)) &&
		(f.disk == "" || v.HasReplicaOn(f.namedDisk)) &&
		(f.namespace == "" || claim != nil && claim.Namespace == f.namespace) &&
		(f.claim == "" || claim != nil && (claim.Name == f.claim || claim.String() == f.claim))
}

func healthChoices() []string { return append(slices.Clone(view.HealthNames), unhealthy) }

// addHealth adds a list of healthChoices to the filter.
func (f *volumeFilter) addHealth(list string) (string, error) {
	for word := range strings.SplitSeq(list, ",") {
		var state string
		if err := app.NewOptionalChoice(&state, healthChoices()...).Set(word); err != nil {
			return "", err
		}
		f.health = append(f.health, state)
	}
	return strings.Join(f.health, ","), nil
}

// addNamespaceFilter adds kubectl's flags to a list. Commands that change something get no -n,
// because a user may mean the namespace of the installation.
func addNamespaceFilter(cmd *cobra.Command, namespace *string, verb string) {
	cmd.Flags().VarP(app.NameFlag(namespace), "namespace", "n", "list only volumes whose claim "+verb+" in this Kubernetes `NAMESPACE`")
	cmd.Flags().BoolP("all-namespaces", "A", false, "list the volumes of all namespaces, which is the default")
	cmd.MarkFlagsMutuallyExclusive("namespace", "all-namespaces")
}
