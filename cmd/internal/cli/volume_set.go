package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (a *app) volumeSetCommand() *cobra.Command {
	var flags *policyFlags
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
		RunE: a.action(func(ctx context.Context, args []string) error {
			changes, err := flags.policy()
			if err != nil {
				return err
			}
			if describePolicy(changes) == "" && !flags.anyDiskType() {
				return process.Usagef("nothing to change: add a flag, for example --replicas 3")
			}
			return a.withVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				v, err := c.SetVolumePolicy(ctx, &metapb.SetVolumePolicyRequest{Volume: byID(found), Changes: changes, AnyDiskType: flags.anyDiskType()})
				if err != nil {
					return err
				}
				return a.print(viewVolume(v), func(t *table) { showPolicyChange(t, found, v, changes) })
			})
		}),
	}
	flags = addPolicyChangeFlags(cmd.Flags())
	return cmd
}

// showPolicyChange reports what a request changed, and a durability that the user may not expect.
func showPolicyChange(t *table, before *metapb.GetVolumeResponse, v *metapb.Volume, requested *metapb.Policy) {
	old, wanted := before.GetVolume().Wanted(), v.Wanted()
	if changed := describeChanges(old, wanted); changed != "" {
		t.line(label(v) + " is set to " + changed)
	} else {
		t.line(label(v) + " is already set to this policy")
	}
	switch {
	case requested.Text("durability") != "" || wanted.GetDurability() != metapb.Policy_WRITE_THROUGH:
	case old.GetDurability() != wanted.GetDurability():
		t.line("With one replica, write-through keeps a crash from losing acknowledged writes; --durability flush overrides it.")
	case old.GetReplicas() == 1 && wanted.GetReplicas() > 1:
		t.line("It stays write-through; --durability flush is faster, and the default for several replicas.")
	}
	if !old.WantsChecksums() && wanted.WantsChecksums() && before.GetBornExtents() > 0 {
		t.line("A scrub adds checksums to the existing data.")
	}
	if v.GetWantedPolicy() != nil || before.GetBornExtents() > 0 && len(old.CloneConflicts(wanted)) > 0 {
		t.line(fmt.Sprintf("The change proceeds in the background: see `gabion volume show %s`.", text.Quote(v.GetName())))
	}
}
