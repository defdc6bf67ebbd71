// Package backup defines `gabion backup`, `volume import` and `volume export`, which copy data.
package backup

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// Command returns `gabion backup`.
func Command(a *app.App) *cobra.Command {
	return app.Group("backup", "Create, list, restore, attach, verify and delete backups in S3 or a directory",
		a.WithVolumeArg(createCommand(a)), listCommand(a), restoreCommand(a), attachCommand(a), verifyCommand(a), deleteCommand(a), policyCommand(a),
		initCommand(a), upgradeCommand(a))
}

// meter shows the progress of a transfer.
type meter struct {
	progress.Display
	verb  string // such as "restoring"
	began time.Time
}

// report is a backup.ProgressFunc.
func (m *meter) report(p backup.Progress) error {
	if !m.Due() {
		return nil
	}
	rate := int64(float64(p.Data) / max(time.Since(m.began).Seconds(), 1))
	amount := fmt.Sprintf("%s of %s, %s/s", block.FormatSize(p.Offset), block.FormatSize(p.Size), block.FormatSize(rate))
	m.Update(m.verb+" "+progress.Bar(p.Offset, p.Size)+"  "+amount, m.verb+": "+amount)
	return nil
}

// longAction is App.Action for work that can take hours, and therefore has no default time limit.
func longAction(a *app.App, verb string, f func(ctx context.Context, args []string, m *meter) error) app.RunFunc {
	return func(cmd *cobra.Command, args []string) error {
		return a.Action(func(ctx context.Context, args []string) error {
			ctx, cancel := apiclient.WithLimit(ctx, a.WaitLimit(cmd))
			defer cancel()
			m := &meter{Display: progress.New(a.Err), verb: verb, began: time.Now()}
			m.Postpone()
			defer m.Clear()
			err := f(ctx, args, m)
			if err != nil && ctx.Err() != nil {
				return fmt.Errorf("%w while %s: repeat the command to finish", progress.Stopped(ctx), verb)
			}
			return err
		})(cmd, args)
	}
}

// withCluster runs a transfer. If name is not empty, f also gets that volume or snapshot. Only the
// first contact is bound by the default --timeout.
func withCluster(ctx context.Context, a *app.App, m *meter, name string, f func(context.Context, transfer.Cluster, *metapb.Volume) error) error {
	found, err := a.Ask(ctx, func(ctx context.Context, c *client.Client) (*metapb.GetVolumeResponse, error) {
		if name != "" {
			return a.FindVolume(ctx, c, name)
		}
		_, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		return nil, err
	})
	if err != nil {
		return err
	}
	return a.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
		cluster := a.Transfers(c)
		cluster.Notice = func(text string) { m.Clear(); a.Notice(text) }
		return f(ctx, cluster, found.GetVolume())
	})
}

// newVolumeFlags are the flags of a volume that a restore or an import creates.
type newVolumeFlags struct {
	size   int64
	racks  []string
	policy *app.PolicyFlags
}

// addNewVolumeFlags adds the flags. The size defaults to that of source, such as "image".
func addNewVolumeFlags(cmd *cobra.Command, source string) *newVolumeFlags {
	v, f := new(newVolumeFlags), cmd.Flags()
	f.Var(app.SizeFlag(&v.size, app.ParseVolumeSize), "size", "size of the volume, such as 10GiB (default that of the "+source+")")
	f.StringSliceVar(&v.racks, "rack", nil, "`RACK[,...]` where the volume will be used, as for volume create (default any)")
	v.policy = app.AddPolicyFlags(f)
	return v
}

// requestOver returns the request for the volume. stored has values for the flags that the user has not
// given, and may be nil.
func (v *newVolumeFlags) requestOver(name string, stored map[string]string) (*metapb.CreateVolumeRequest, error) {
	policy, err := v.policy.PolicyOver(stored)
	if err != nil {
		return nil, err
	}
	policy.DropRemovedLimits()
	return &metapb.CreateVolumeRequest{Name: name, Size: v.size, Racks: v.racks, Policy: policy}, nil
}

// given reports whether the user set any of the flags.
func (v *newVolumeFlags) given() bool {
	return v.size != 0 || v.racks != nil || v.policy.Given()
}

// namedArgs requires one argument, not empty, for each name.
func namedArgs(names ...string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) > len(names) {
			return fmt.Errorf("unexpected argument %.40q: %s", args[len(names)], cmd.UseLine())
		}
		for i, name := range names {
			if i == len(args) || args[i] == "" {
				return fmt.Errorf("missing %s: %s", name, cmd.UseLine())
			}
		}
		return nil
	}
}

// checkFileSystem is the advice for an image or a volume that lacks some ranges.
const checkFileSystem = "check its file system before you use it"

// addIncompleteFlag adds the flag that lets a command skip damaged ranges.
func addIncompleteFlag(cmd *cobra.Command, allow *bool) {
	cmd.Flags().BoolVar(allow, "allow-incomplete", false, "skip damaged ranges instead of stopping; if there are any, list them and exit with 1")
}

// printResult prints what a command made. If that lacks some ranges, it lists them and returns an
// error that names the result and ends with the advice.
func printResult(a *app.App, v any, line string, missing backup.Ranges, name, advice string) error {
	err := a.Print(v, func(t *app.Table) {
		t.Line(line)
		if len(missing) > 0 {
			t.Row("OFFSET", "LENGTH", "PROBLEM")
		}
		for _, r := range missing {
			t.Row(fmt.Sprint(r.Offset), fmt.Sprint(r.Length), "missing")
		}
	})
	if err != nil || missing == nil {
		return err
	}
	return fmt.Errorf("%w: %s lacks %v, and has zeros there: %s", block.ErrCorrupt, name, missing, advice)
}
