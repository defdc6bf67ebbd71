package volume

import (
	"context"
	"fmt"
	"regexp"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// claimText matches NAMESPACE/NAME with the characters and lengths that Kubernetes allows.
var claimText = regexp.MustCompile(`^([a-z0-9][-a-z0-9]{0,62})/([a-z0-9][-.a-z0-9]{0,252})$`)

func assignCommand(a *app.App) *cobra.Command {
	var undo bool
	in := &metapb.AssignVolumeRequest{}
	cmd := a.WithVolumeArg(&cobra.Command{
		Use: "assign NAME {NAMESPACE/CLAIM | --undo}", Short: "Give a restored or imported volume to a Kubernetes claim",
		Long: `Give a volume to a Kubernetes claim. When Kubernetes next creates that claim, the
claim gets this volume instead of a new one. If the claim exists, delete it and
create it again.`,
		Example: "  gabion volume assign restored shop/orders\n  gabion volume assign restored --undo",
		RunE: a.VolumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			live, err := apiclient.ListVolumes(ctx, c, &metapb.ListVolumesRequest{})
			if err != nil {
				return err
			}
			in.VolumeId = found.GetVolume().GetId()
			v, err := c.AssignVolume(ctx, in)
			if err != nil {
				return err
			}
			if undo {
				return a.PrintVolume(v, app.Label(v)+" has no claim")
			}
			others := slices.DeleteFunc(byClaim(live)[in.Claim.Text()], func(o *metapb.Volume) bool { return o.GetId() == v.GetId() })
			return a.PrintVolume(v, app.Label(v)+" is assigned"+describeWait(others))
		}),
	})
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if undo {
			return app.OneVolume(cmd, args)
		}
		if err := app.ExactArgs("name the volume and the claim", "NAME NAMESPACE/CLAIM")(cmd, args); err != nil {
			return err
		}
		match := claimText.FindStringSubmatch(args[1])
		if match == nil {
			return fmt.Errorf("%.80q is no claim: write NAMESPACE/CLAIM in lower case, such as shop/orders", args[1])
		}
		in.Claim = &metapb.Claim{Namespace: match[1], Name: match[2]}
		return nil
	}
	cmd.Flags().BoolVar(&undo, "undo", false, "stop waiting for the claim, also after an undelete")
	cmd.Flags().BoolVar(&in.Force, "force", false, "also if the volume belongs to a claim; delete its PersistentVolume first")
	return cmd
}

// describeWait continues a sentence about a volume that waits for a claim with other volumes.
func describeWait(others []*metapb.Volume) string {
	if len(others) > 0 {
		return fmt.Sprintf(", but %s has its claim too: delete the claim and create it again to use this one", text.Quote(others[0].GetName()))
	}
	return ", and waits for its claim"
}
