package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const resizeHelp = `Grow a volume, even while it is in use. A volume cannot shrink. A size that starts
with + is added to the volume's size, each time you run the command.`

func resizeCommand(a *app.App) *cobra.Command {
	var size int64
	var relative bool
	cmd := &cobra.Command{
		Use:     "resize NAME --size SIZE",
		Short:   "Grow a volume, even while it is in use",
		Long:    resizeHelp + "\n\n" + sizeHelp,
		Example: "  gabion volume resize db --size 20GiB\n  gabion volume resize db --size +5GiB",
		RunE: a.Action(func(ctx context.Context, args []string) error {
			if size == 0 {
				return process.Usagef("the new size is missing: add --size, for example --size 20GiB")
			}
			return a.WithVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				if relative { // the request has the sum, so that the client can repeat it
					size += app.RequestedSize(found.GetVolume())
				}
				stored, err := found.GetVolume().GetPolicy().StoredSize(size)
				if err != nil {
					return err
				}
				v, err := c.ResizeVolume(ctx, &metapb.ResizeVolumeRequest{Volume: app.RefByID(found), Size: stored})
				if err != nil {
					if relative && (apiclient.Transient(err) || errors.Is(err, context.Canceled) || errors.Is(err, block.ErrMoved)) {
						return app.WithAdvice(err, fmt.Sprintf("To retry without growing the volume twice, use --size %d", size))
					}
					return err
				}
				return a.PrintVolume(v, app.Label(v)+" is resized")
			})
		}),
	}
	parseNewSize := func(s string) (int64, error) {
		if strings.HasPrefix(s, "-") {
			return 0, errors.New("a volume cannot shrink")
		}
		s, relative = strings.CutPrefix(s, "+")
		return app.ParseVolumeSize(s)
	}
	cmd.Flags().Var(app.SizeFlag(&size, parseNewSize), "size", "new size of the volume, such as 20GiB, or an increase, such as +5GiB")
	return cmd
}

func setCommand(a *app.App) *cobra.Command {
	var flags *app.PolicyFlags
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change a volume's policy, even while it is in use",
		Long: `Change a volume's policy, even while it is in use. Parameters without a flag keep
their values, except that going down to one replica selects write-through unless
--durability is given. Replicas, spread and type also change for the volume's
snapshots, but not for its clones.

The command returns at once, and data moves in the background. Follow it with
"gabion volume show" or "gabion rebalance".`,
		Example: "  gabion volume set db --replicas 3 --durability flush\n  gabion volume set db --type nvme\n  gabion volume set db --iops 3000 --throughput unlimited\n" +
			"  gabion volume set db --backup-schedule '30 2 * * *' --backup-keep 14",
		RunE: a.Action(func(ctx context.Context, args []string) error {
			changes, err := flags.Policy()
			if err != nil {
				return err
			}
			if describePolicy(changes) == "" && !flags.AnyDiskType() {
				return process.Usagef("nothing to change: add a flag, for example --replicas 3")
			}
			return a.WithVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				v, err := c.SetVolumePolicy(ctx, &metapb.SetVolumePolicyRequest{Volume: app.RefByID(found), Changes: changes, AnyDiskType: flags.AnyDiskType()})
				if err != nil {
					return err
				}
				return a.Print(view.VolumeOf(v), func(t *app.Table) { showPolicyChange(t, found, v, changes) })
			})
		}),
	}
	flags = app.AddPolicyChangeFlags(cmd.Flags())
	return cmd
}

// showPolicyChange reports what a request changed, and a durability that the user may not expect.
func showPolicyChange(t *app.Table, before *metapb.GetVolumeResponse, v *metapb.Volume, requested *metapb.Policy) {
	old, wanted := before.GetVolume().Wanted(), v.Wanted()
	if changed := describeChanges(old, wanted); changed != "" {
		t.Line(app.Label(v) + " is set to " + changed)
	} else {
		t.Line(app.Label(v) + " is already set to this policy")
	}
	switch {
	case requested.Text("durability") != "" || wanted.GetDurability() != metapb.Policy_WRITE_THROUGH:
	case old.GetDurability() != wanted.GetDurability():
		t.Line("With one replica, write-through keeps a crash from losing acknowledged writes; --durability flush overrides it.")
	case old.GetReplicas() == 1 && wanted.GetReplicas() > 1:
		t.Line("It stays write-through; --durability flush is faster, and the default for several replicas.")
	}
	if !old.WantsChecksums() && wanted.WantsChecksums() && before.GetAllocatedExtents() > 0 {
		t.Line("A scrub adds checksums to the existing data.")
	}
	if was := before.GetVolume().Preallocated(); was && !v.Preallocated() {
		t.Line("It keeps its space until that is trimmed, for example with fstrim.")
	} else if !was && v.Preallocated() {
		t.Line(fmt.Sprintf("Follow the preallocation with `gabion volume show %s`.", app.Argument(v)))
	}
	if v.GetWantedPolicy() != nil || before.GetAllocatedExtents() > 0 && len(old.CloneConflicts(wanted)) > 0 {
		t.Line(fmt.Sprintf("The change proceeds in the background: see `gabion volume show %s`.", app.Argument(v)))
	}
}

// describePolicy lists the parameters that are set, such as "replicas 3, spread rack".
func describePolicy(policy *metapb.Policy) string {
	var parts []string
	for _, p := range metapb.PolicyParameters() {
		if value := p.Get(policy); value != "" {
			parts = append(parts, p.Name+" "+value)
		}
	}
	return strings.Join(parts, ", ")
}

// describeChanges lists the parameters of wanted that differ from old, like describePolicy.
func describeChanges(old, wanted *metapb.Policy) string {
	var parts []string
	for _, d := range old.Differences(wanted) {
		parts = append(parts, d.Name+" "+cmp.Or(d.Requested, "any"))
	}
	return strings.Join(parts, ", ")
}
