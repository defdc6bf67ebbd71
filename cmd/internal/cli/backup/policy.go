package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

type policyView struct {
	Namespace          string `json:"namespace,omitempty"` // absent: the whole cluster
	Schedule           string `json:"schedule"`
	Target             string `json:"target"`
	Keep               int    `json:"keep"`
	KeepDaily          int    `json:"keep_daily"`
	KeepWeekly         int    `json:"keep_weekly"`
	KeepMonthly        int    `json:"keep_monthly"`
	RetentionSuspended bool   `json:"retention_suspended,omitempty"`
	SkipTemporary      bool   `json:"skip_temporary,omitempty"`
	ExpirePurged       string `json:"expire_purged,omitempty"` // absent: never
	Volumes            uint32 `json:"volumes"`                 // that follow it
}

func viewPolicy(use *metapb.BackupPolicyUse) policyView {
	p := use.GetPolicy()
	s := p.GetSettings().Schedule(metapb.ScheduleKind_SCHEDULE_BACKUP)
	return policyView{
		Namespace: p.GetNamespace(), Schedule: cmp.Or(s.Schedule, metapb.NoSchedule), Target: s.Target,
		Keep: s.Keep, KeepDaily: s.Daily, KeepWeekly: s.Weekly, KeepMonthly: s.Monthly,
		RetentionSuspended: p.GetRetentionSuspended(), Volumes: use.GetVolumes(), SkipTemporary: p.GetSkipTemporary(),
		ExpirePurged: app.Choose(p.GetExpirePurged() == 0, "", units.FormatDuration(time.Duration(p.GetExpirePurged()))),
	}
}

// showPolicies has the columns TEMPORARY and PURGED only if a policy uses them.
func showPolicies(t *app.Table, policies ...policyView) {
	scoped := slices.ContainsFunc(policies, func(p policyView) bool { return p.SkipTemporary || p.ExpirePurged != "" })
	row := func(first []string, temporary, purged, schedule string) {
		if scoped {
			first = append(first, temporary, purged)
		}
		t.Row(append(first, schedule)...)
	}
	row([]string{"NAMESPACE", "VOLUMES", "TARGET", "KEEP", "DAILY", "WEEKLY", "MONTHLY"}, "TEMPORARY", "PURGED", "SCHEDULE")
	for _, p := range policies {
		row([]string{
			cmp.Or(p.Namespace, "(cluster)"), fmt.Sprint(p.Volumes), p.Target, strconv.Itoa(p.Keep) + app.Choose(p.RetentionSuspended, "(suspended)", ""),
			strconv.Itoa(p.KeepDaily), strconv.Itoa(p.KeepWeekly), strconv.Itoa(p.KeepMonthly),
		}, app.Choose(p.SkipTemporary, "skipped", "included"), cmp.Or(p.ExpirePurged, "kept"), p.Schedule)
	}
}

func policyCommand(a *app.App) *cobra.Command {
	return app.Group("policy", "Back up all volumes of the cluster or a namespace on one schedule",
		policySetCommand(a), policyListCommand(a), policyDeleteCommand(a))
}

const policySetHelp = `Create or change the backup policy of the cluster or, with --namespace, of the
claims in one Kubernetes namespace. It applies to existing and future volumes.
A volume's own schedule wins, then its namespace's policy, then the cluster's.

A new policy needs --schedule. Later, settings without a flag keep their values.
A lower number to keep takes effect after each volume's next backup. A policy
deletes only the backups that it has made, unless you give --adopt.`

func policySetCommand(a *app.App) *cobra.Command {
	in := &metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{}}
	var skipTemporary bool
	var expirePurged time.Duration
	cmd := &cobra.Command{
		Use: "set", Short: "Create or change a backup policy", Long: policySetHelp, Args: namespaceIsAFlag,
		Example: "  gabion backup policy set --schedule @daily --keep-weekly 4 --keep-monthly 12\n" +
			"  gabion backup policy set --namespace ci --schedule none",
	}
	cmd.RunE = a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
		if cmd.Flags().Changed("skip-temporary") {
			in.SkipTemporary = &skipTemporary
		}
		if cmd.Flags().Changed("expire-purged") {
			in.ExpirePurged = (*int64)(&expirePurged)
		}
		if !in.Adopt && proto.Size(in.Changes) == 0 && in.SkipTemporary == nil && in.ExpirePurged == nil {
			return process.Usagef("nothing to set: add a flag, for example --schedule @daily")
		}
		// A mistyped name would cost every volume the base of its incremental backups.
		if err := unknownTarget(ctx, c, in.Changes.GetBackupTarget()); err != nil {
			return err
		}
		if _, err := c.SetBackupPolicy(ctx, in); err != nil {
			return err
		}
		p, err := findPolicy(ctx, c, in.Namespace)
		if err != nil {
			return err
		}
		if p.Schedule != metapb.NoSchedule && unknownTarget(ctx, c, p.Target) != nil {
			a.Notice(fmt.Sprintf("the servers have no target %q: the backups fail until you add it, or choose another with --target", p.Target))
		}
		return a.Print(p, func(t *app.Table) { showPolicies(t, p) })
	})
	addPolicyNamespace(cmd, &in.Namespace)
	addPolicySettings(cmd.Flags(), in.Changes)
	cmd.Flags().BoolVar(&skipTemporary, "skip-temporary", false, "leave out the claims of pods and data movers")
	cmd.Flags().Var(app.IntervalFlag(&expirePurged), "expire-purged", "delete the policy's backups of a purged volume when its last backup has this age,\n"+
		"such as 30d (default 0: never)")
	cmd.Flags().BoolVar(&in.Adopt, "adopt", false, "also expire the backups that earlier schedules of its present volumes have left in the target")
	return cmd
}

// addPolicySettings adds a volume's flags for backups, without their prefix.
func addPolicySettings(f *pflag.FlagSet, changes *metapb.Policy) {
	for _, p := range metapb.PolicyParameters() {
		name, ok := strings.CutPrefix(p.Flag, "backup-")
		if !ok || name == "policy" {
			continue
		}
		f.Var(app.Flag(new(string), "VALUE", strings.Clone, func(typed string) (string, error) {
			value := p.Respell(typed)
			if !p.Accepts(value) {
				return "", errors.New("must be " + p.Choices())
			}
			p.Set(changes, value)
			return value, nil
		}), name, strings.Replace(p.Usage(), "the volume", "each volume", 1))
	}
}

// addPolicyNamespace refuses an empty name, so that an unset shell variable cannot mean the cluster,
// and a second one, which would replace the first.
func addPolicyNamespace(cmd *cobra.Command, namespace *string) {
	cmd.Flags().Var(app.Flag(namespace, "NAME", strings.Clone, func(name string) (string, error) {
		switch {
		case name == "":
			return "", errors.New("must not be empty")
		case *namespace != "" && name != *namespace:
			return "", errors.New("a policy has one namespace: run the command once for each")
		}
		return name, nil
	}), "namespace", "the policy of this Kubernetes `NAMESPACE`, instead of the cluster's")
}

func namespaceIsAFlag(_ *cobra.Command, args []string) error {
	if len(args) > 0 {
		return fmt.Errorf("unexpected argument %.40q: name a namespace with --namespace, and quote values with spaces", args[0])
	}
	return nil
}

// unknownTarget returns an error only if the servers say that they have no target of that name.
// Jobs report any other problem.
func unknownTarget(ctx context.Context, c *client.Client, name string) error {
	if name == "" {
		return nil
	}
	if _, err := (remote.Target{API: c, Name: name}).Locate(ctx); errors.Is(err, block.ErrNotFound) {
		return err
	}
	return nil
}

func listPolicies(ctx context.Context, c *client.Client) ([]policyView, error) {
	r, err := c.ListBackupPolicies(ctx, &metapb.ListBackupPoliciesRequest{})
	return view.All(viewPolicy, r.GetPolicies()), err
}

func findPolicy(ctx context.Context, c *client.Client, namespace string) (policyView, error) {
	all, err := listPolicies(ctx, c)
	if i := slices.IndexFunc(all, func(p policyView) bool { return p.Namespace == namespace }); i >= 0 {
		return all[i], nil
	}
	return policyView{}, cmp.Or(err, fmt.Errorf("%w: %s does not exist: see `gabion backup policy list`", block.ErrNotFound, policyName(namespace)))
}

func policyName(namespace string) string { return (&metapb.BackupPolicy{Namespace: namespace}).Text() }

func policyListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the backup policies, and how many volumes follow each", Args: cobra.NoArgs,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			all, err := listPolicies(ctx, c)
			if err != nil {
				return err
			}
			return a.Print(all, func(t *app.Table) { showPolicies(t, all...) })
		}),
	}
}

func policyDeleteCommand(a *app.App) *cobra.Command {
	in := &metapb.DeleteBackupPolicyRequest{}
	var yes string
	cmd := &cobra.Command{
		Use: "delete", Aliases: []string{"rm"}, Short: "Delete a backup policy, but not its backups", Args: namespaceIsAFlag,
		Long: `Delete the backup policy of the cluster or of a namespace. A namespace's volumes
then follow the cluster's policy, if there is one. The backups stay, and no longer
expire unless a policy adopts them.

The command asks before it deletes the cluster's policy.`,
	}
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		p, err := a.Ask(ctx, func(ctx context.Context, c *client.Client) (policyView, error) {
			return findPolicy(ctx, c, in.Namespace)
		})
		if err == nil && in.Namespace == "" { // between the calls, because an answer has no time limit
			warning := "the cluster's backup policy covers " + text.Count(p.Volumes, "volume")
			err = a.Confirm(app.Confirmation{Warning: warning, What: `"cluster"`, Placeholder: "cluster", Answers: []string{"cluster"}}, yes)
		}
		if err != nil {
			return err
		}
		return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
			if _, err := c.DeleteBackupPolicy(ctx, in); err != nil {
				return err
			}
			return a.PrintLine(p, "deleted "+policyName(in.Namespace)+"; its backups stay")
		})
	})
	cmd.Flags().StringVar(&yes, "yes", "", "confirm the deletion of the cluster's policy with the `WORD` \"cluster\" instead of prompting")
	addPolicyNamespace(cmd, &in.Namespace)
	return cmd
}
