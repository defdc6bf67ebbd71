package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func deletedCommand(a *app.App) *cobra.Command {
	var namespace string
	cmd := &cobra.Command{
		Use: "deleted", Short: "List the deleted volumes that can be undeleted", Args: cobra.NoArgs,
		Long: "List the deleted volumes that can be undeleted, the oldest first. The cluster purges\nthem earlier than shown if it needs their space.",
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			list, err := apiclient.ListDeleted(ctx, c, func(v *metapb.Volume) bool { return namespace == "" || v.Namespace() == namespace })
			if err != nil {
				return err
			}
			unreachable, err := withoutReplica(ctx, c, true)
			if err != nil {
				return err
			}
			volumes := view.All(func(v *metapb.Volume) deletedView { return deletedView{view.VolumeOf(v), unreachable[v.GetId()]} }, list)
			return a.Print(volumes, func(t *app.Table) {
				t.Row("NAME", "CLAIM", "SIZE", "USED", "DELETED", "KEPT UNTIL", "ID")
				for _, v := range volumes {
					until := cmp.Or(app.LocalTime(v.Deletion.PurgeAt), "it is purged by hand") + app.Choose(v.Unreachable, ", but no replica is reachable", "")
					t.Row(text.Quote(v.Name), deletedClaim(v.Claim), block.FormatSize(v.Size), block.FormatSize(v.Used), app.LocalTime(v.Deletion.DeletedAt), until, v.ID)
				}
			})
		}),
	}
	addNamespaceFilter(cmd, &namespace, "was")
	return cmd
}

type deletedView struct {
	view.Volume
	Unreachable bool `json:"unreachable,omitempty"` // see withoutReplica
}

// withoutReplica returns the ids of the deleted or the other volumes that have data without a
// reachable in-sync replica.
func withoutReplica(ctx context.Context, c *client.Client, deleted bool) (map[string]bool, error) {
	ids := map[string]bool{}
	err := apiclient.VolumePages(ctx, c, &metapb.ListVolumesRequest{Deleted: deleted, Health: true}, func(page *metapb.ListVolumesResponse) {
		for i, h := range page.GetHealth() {
			ids[page.GetVolumes()[i].GetId()] = h.GetReplicas() == 0 && len(h.GetDiskIds()) > 0
		}
	})
	return ids, err
}

func deletedClaim(c *view.Claim) string {
	return app.ClaimCell(c.String()) + app.Choose(c != nil && c.Temporary, " (temporary)", "")
}

// onlyOne refuses to choose among deleted volumes: the latest may be an empty replacement.
func onlyOne(list []*metapb.Volume, given string) (*metapb.Volume, error) {
	switch len(list) {
	case 0:
		return nil, noneDeleted(text.Quote(given))
	case 1:
		return list[0], nil
	}
	choices := view.All(func(v *metapb.Volume) string {
		return fmt.Sprintf("%s (deleted %s, using %s)", v.GetId(), app.LocalTime(view.Time(v.GetDeletion().GetDeletedAt())), block.FormatSize(v.GetUsed()))
	}, list)
	return nil, fmt.Errorf("%w: %d deleted volumes match %s: give the id of one: %s", block.ErrInvalid, len(list), text.Quote(given), text.FirstFew(choices, 10))
}

func noneDeleted(what string) error {
	return fmt.Errorf("%w: no deleted volume matches %s: `gabion volume deleted` lists those that the cluster still has", block.ErrNotFound, what)
}

func undeleteCommand(a *app.App) *cobra.Command {
	var namespace, name string
	cmd := &cobra.Command{
		Use: "undelete {NAME | --namespace NAMESPACE}", Short: "Bring back a deleted volume, or all those of a namespace",
		Long: `Bring back a deleted volume with its data, policy and claim. NAME is its former
name, its id, or NAMESPACE/CLAIM. When Kubernetes next creates that claim, the
claim gets this volume instead of a new one. The temporary claims of pods and data
movers do not.

If no replica is reachable, the volume is undeleted, but the command fails.`,
		Example: "  gabion volume undelete db\n  gabion volume undelete --namespace shop",
		Args:    volumeOrNamespace,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			live, err := apiclient.ListVolumes(ctx, c, &metapb.ListVolumesRequest{})
			if err != nil {
				return err
			}
			u := undeleter{a, c, byClaim(live)}
			if namespace != "" {
				return u.namespace(ctx, namespace)
			}
			return u.volume(ctx, args[0], name)
		}),
	}
	cmd.Flags().Var(app.NameFlag(&namespace), "namespace", "undelete the volumes of all claims of this Kubernetes `NAMESPACE`")
	cmd.Flags().Var(app.NameFlag(&name), "name", "give the volume this `NAME`, and do not give it to its claim")
	return cmd
}

// volumeOrNamespace requires one volume, unless --namespace selects them.
func volumeOrNamespace(cmd *cobra.Command, args []string) error {
	switch f := cmd.Flags(); {
	case !f.Changed("namespace"):
		return app.OneVolume(cmd, args)
	case len(args) > 0 || f.Changed("name"):
		return errors.New("--namespace selects the volumes: omit NAME" + app.Choose(f.Lookup("name") == nil, "", " and --name"))
	}
	return nil
}

// byClaim groups the volumes that have a claim by NAMESPACE/NAME.
func byClaim(volumes []*metapb.Volume) map[string][]*metapb.Volume {
	groups := map[string][]*metapb.Volume{}
	for _, v := range volumes {
		if claim := v.GetClaim().Text(); claim != "" {
			groups[claim] = append(groups[claim], v)
		}
	}
	return groups
}

// undeleter runs `gabion volume undelete`.
type undeleter struct {
	*app.App
	api  *client.Client
	live map[string][]*metapb.Volume // by claim, before the command
}

func temporary(v *metapb.Volume) bool { return v.GetClaimState().GetTemporary() }

func (u undeleter) volume(ctx context.Context, given, name string) error {
	list, err := apiclient.DeletedAs(ctx, u.api, given)
	if err != nil {
		return err
	}
	if lasting := slices.DeleteFunc(slices.Clone(list), temporary); len(lasting) > 0 {
		list = lasting
	}
	v, err := onlyOne(list, given)
	if err == nil {
		v, err = u.api.UndeleteVolume(ctx, &metapb.UndeleteVolumeRequest{VolumeId: v.GetId(), Name: name})
	}
	if errors.Is(err, block.ErrExists) {
		return app.WithAdvice(err, "Choose a free name with --name")
	}
	if err != nil {
		return err
	}
	if err := u.PrintVolume(v, u.outcome(v)); err != nil {
		return err
	}
	return u.checkReadable(ctx, v)
}

// checkReadable fails if one of the undeleted volumes cannot serve its data. It stays undeleted, so
// that the cluster does not purge it before a replica returns.
func (u undeleter) checkReadable(ctx context.Context, volumes ...*metapb.Volume) error {
	unreachable, err := withoutReplica(ctx, u.api, false)
	for _, v := range volumes {
		if unreachable[v.GetId()] {
			return fmt.Errorf("%w: %s is undeleted, but part of it has no reachable in-sync replica: see `gabion status`", block.ErrPrecondition, app.Label(v))
		}
	}
	return err
}

// namespace undeletes the volumes of the claims that had only one, and fails if others remain. It
// skips the claims that have an undeleted volume, so that repeating it finishes an interrupted run.
func (u undeleter) namespace(ctx context.Context, namespace string) error {
	list, err := apiclient.ListDeleted(ctx, u.api, func(v *metapb.Volume) bool {
		return v.GetClaim().GetNamespace() == namespace && !slices.ContainsFunc(u.live[v.GetClaim().Text()], func(o *metapb.Volume) bool {
			return o.GetBinding() != metapb.Volume_BINDING_UNSPECIFIED
		})
	})
	if err != nil {
		return err
	}
	lasting := slices.DeleteFunc(slices.Clone(list), temporary)
	if skipped := len(list) - len(lasting); skipped > 0 {
		u.Notice(fmt.Sprintf("leaving out %s of temporary claims: see `gabion volume deleted --namespace %s`", text.Count(skipped, "volume"), text.ShellWord(namespace)))
	}
	if len(lasting) == 0 {
		return noneDeleted("a lasting claim of namespace " + text.Quote(namespace) + " that is not undeleted yet")
	}
	var done []*metapb.Volume
	var unclear []error
	groups := byClaim(lasting)
	for _, claim := range slices.Sorted(maps.Keys(groups)) {
		v, err := onlyOne(groups[claim], claim)
		if err != nil {
			unclear = append(unclear, err)
			continue
		}
		if v, err = u.api.UndeleteVolume(ctx, &metapb.UndeleteVolumeRequest{VolumeId: v.GetId()}); err != nil {
			return fmt.Errorf("claim %s, after %d of %d: %w", text.Quote(claim), len(done), len(groups), err)
		}
		done = append(done, v)
	}
	err = u.PrintEach(view.All(view.VolumeOf, done), done, u.outcome)
	if len(unclear) > 0 {
		return app.WithAdvice(text.Error(block.ErrInvalid, text.JoinErrors(unclear)), "Undelete one volume of each of these claims by its id. The other claims are done")
	}
	if err != nil {
		return err
	}
	return u.checkReadable(ctx, done...)
}

func (u undeleter) outcome(v *metapb.Volume) string {
	line := app.Label(v) + " is undeleted"
	if v.GetBinding() != metapb.Volume_AWAITS_CLAIM {
		return line
	}
	return line + describeWait(u.live[v.GetClaim().Text()])
}

func purgeCommand(a *app.App) *cobra.Command {
	var namespace string
	cmd := &cobra.Command{
		Use: "purge {NAME | --namespace NAMESPACE}", Short: "Remove a deleted volume's data before its retention period ends",
		Long: "Remove a deleted volume's data and its scheduled snapshots now. NAME is its former\nname, its id, or NAMESPACE/CLAIM. This cannot be undone.",
		Args: volumeOrNamespace,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			if namespace != "" {
				return purgeNamespace(ctx, a, c, namespace)
			}
			list, err := apiclient.DeletedAs(ctx, c, args[0])
			if err != nil {
				return err
			}
			v, err := onlyOne(list, args[0])
			if err != nil {
				return err
			}
			if err := purge(ctx, c, v); err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" is purged")
		}),
	}
	cmd.Flags().Var(app.NameFlag(&namespace), "namespace", "purge all deleted volumes whose claim was in this Kubernetes `NAMESPACE`")
	return cmd
}

// purge removes a deleted volume, and gives v its former name for the output.
func purge(ctx context.Context, c *client.Client, v *metapb.Volume) error {
	_, err := c.PurgeVolume(ctx, &metapb.PurgeVolumeRequest{VolumeId: v.GetId(), DeletedAt: v.GetDeletion().GetDeletedAt(), WithSnapshots: true})
	v.Name = v.GetDeletion().GetName()
	return err
}

func purgeNamespace(ctx context.Context, a *app.App, c *client.Client, namespace string) error {
	list, err := apiclient.ListDeleted(ctx, c, func(v *metapb.Volume) bool { return v.Namespace() == namespace })
	if err != nil {
		return err
	}
	if len(list) == 0 {
		return noneDeleted("namespace " + text.Quote(namespace))
	}
	for i, v := range list {
		if err := purge(ctx, c, v); err != nil {
			return fmt.Errorf("volume %s, after %d of %d: %w", text.Quote(v.Name), i, len(list), err)
		}
	}
	return a.PrintVolumes(list, "is purged")
}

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
