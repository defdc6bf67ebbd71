package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func listCommand(a *app.App) *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list [--target TARGET]", Aliases: []string{"ls"}, Short: "List backups, oldest first", Args: cobra.NoArgs,
		Long: `List backups, oldest first. Only a target of the servers needs the cluster. DATA
is what a restore writes. UPLOADED is what the backup added to the target, after
compression.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().StringVar(&volume, "volume", "", "list only the backups of this `VOLUME` (name, id, or NAMESPACE/CLAIM)")
	cmd.RunE = repositoryAction("listing", &place{TargetFlags: target, app: a}, func(ctx context.Context, repo repository, _ []string, _ *meter) error {
		list, err := repo.Find(ctx, volume)
		if err != nil {
			return err
		}
		for _, b := range list {
			if b.Problem != "" {
				a.Notice(fmt.Sprintf("backup %s is unreadable: %s", b.ID, b.Problem))
			}
		}
		return a.Print(list, func(t *app.Table) { listBackups(t, list) })
	})
	return cmd
}

func listBackups(t *app.Table, list []backup.Backup) {
	t.Row("ID", "VOLUME", "STATE", "SIZE", "DATA", "UPLOADED", "SCHEDULED", "CLAIM", "TAKEN", "GROUP", "CLUSTER")
	for _, b := range list {
		if b.State == backup.Unreadable {
			t.Row(b.ID, "", string(b.State), "", "", "", "", "", "", "", "")
			continue
		}
		claim := b.Claim()
		t.Row(b.ID, text.Quote(b.VolumeName), app.Choose(b.Suspect && b.State == backup.Finished, "suspect", string(b.State)),
			block.FormatSize((&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)), block.FormatSize(b.Data), block.FormatSize(b.Uploaded),
			app.Choose(b.Schedule == "", "no", "yes"), app.Choose(claim == "", "", text.Quote(claim)), app.LocalTime(b.TakenAt),
			app.Choose(b.GroupName == "", "", text.Quote(b.GroupName)), app.Printable(b.ClusterID))
	}
}

func verifyCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "verify ID --target TARGET", Short: "Download a backup and check every object", Args: namedArgs("backup id"),
		Long: `Download a backup and check every object. It names the objects that are missing or
corrupt, and then exits with 1. The volume's next backup uploads the damaged
data again. Only a target of the servers needs the cluster.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.RunE = repositoryAction("verifying", &place{TargetFlags: target, app: a}, func(ctx context.Context, repo repository, args []string, m *meter) error {
		report, err := repo.Verify(ctx, args[0], m.report)
		if m.Clear(); err != nil && report.Damaged == 0 && report.Missing == nil {
			return err
		}
		result := struct {
			ID     string `json:"id"`
			Intact bool   `json:"intact"`
			backup.Report
		}{args[0], err == nil, report}
		return errors.Join(err, a.Print(result, func(t *app.Table) {
			if result.Intact {
				t.Line(fmt.Sprintf("backup %s is intact: checked %s, %s", result.ID, text.Count(report.Objects, "object"), block.FormatSize(report.Bytes)))
				return
			}
			t.Row("OBJECT", "OFFSET", "LENGTH", "PROBLEM")
			for _, r := range report.Missing {
				t.Row("", fmt.Sprint(r.Offset), fmt.Sprint(r.Length), "was lost before the backup")
			}
			for _, d := range report.Damage {
				if d.Lost < d.Length {
					d.Problem += fmt.Sprintf(" (it holds %s of this range)", block.FormatSize(d.Lost))
				}
				t.Row(d.Object, fmt.Sprint(d.Offset), fmt.Sprint(d.Length), d.Problem)
			}
		}))
	})
	return cmd
}

func deleteCommand(a *app.App) *cobra.Command {
	var ifExists bool
	var yes string
	cmd := &cobra.Command{
		Use: "delete ID [--target TARGET]", Aliases: []string{"rm"}, Short: "Delete a backup, and the data that no other backup uses", Args: namedArgs("backup id"),
		Long: `Delete a backup, and the data that no other backup uses. Backups can be deleted in
any order. It cannot be undone. After an interruption, repeat the command to free
the remaining space. Only a target of the servers needs the cluster.

The command asks before it deletes another cluster's backup from a target of the
servers.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the backup does not exist")
	cmd.Flags().StringVar(&yes, "yes", "", "confirm the deletion of another cluster's backup with its `ID` instead of prompting")
	cmd.RunE = repositoryAction("deleting", &place{TargetFlags: target, app: a, changes: true}, func(ctx context.Context, repo repository, args []string, m *meter) error {
		b, absent := repo.Get(ctx, args[0])
		if servers, ok := repo.(named); ok {
			if m.Clear(); apiclient.Transient(absent) { // the backup may be another cluster's
				return absent
			}
			if err := confirmForeign(ctx, a, servers.API, b, yes); err != nil {
				return err
			}
		}
		freed, err := repo.Delete(ctx, args[0], func(f backup.Freed) {
			line := fmt.Sprintf("deleting: %s, %s", text.Count(f.Objects, "object"), block.FormatSize(f.Bytes))
			m.Update(line, line)
		})
		if m.Clear(); err != nil {
			return err
		}
		if errors.Is(absent, block.ErrNotFound) && freed.Objects == 0 && !ifExists {
			return absent
		}
		result := struct {
			ID string `json:"id"`
			backup.Freed
		}{args[0], freed}
		return a.PrintLine(result, fmt.Sprintf("backup %s is deleted: freed %s", result.ID, block.FormatSize(freed.Bytes)))
	})
	return cmd
}

// confirmForeign asks before another cluster's backup is deleted.
func confirmForeign(ctx context.Context, a *app.App, c metapb.MetadataClient, b backup.Backup, yes string) error {
	if b.ClusterID == "" { // it is absent or unreadable
		return nil
	}
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil || status.GetClusterId() == b.ClusterID {
		return err
	}
	warning := fmt.Sprintf("backup %s of %s was made by another cluster, %s", b.ID, text.Quote(cmp.Or(b.Claim(), b.VolumeName)), app.Printable(b.ClusterID))
	return a.Confirm(backupConfirmation(b.ID, warning), yes)
}

func backupConfirmation(id, warning string) app.Confirmation {
	return app.Confirmation{Warning: warning, What: "the backup's id", Placeholder: "ID", Answers: []string{id}}
}

func initCommand(a *app.App) *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use: "init [--target NAME]", Short: "Use the repository that a target of the servers now holds, or start one", Args: cobra.NoArgs,
		Long: `The cluster remembers the repository in each of the servers' targets, and refuses
any other. Run this command after you have changed a target's location or key, or
have lost its backups. The server that receives the command accepts the repository
that it finds in the target, or starts one. The cluster then replaces the missing
scheduled backups, and deletes nothing. The command fails while any server still
has the known repository.`,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			if metapb.ValidateBackupTarget(name) != nil {
				return process.Usagef("--target takes the name of a target of the servers; for a directory, add --init to its next backup instead")
			}
			r, err := remote.Target{API: c, Name: name}.Init(ctx)
			if err != nil {
				return err
			}
			result := struct {
				Target     string `json:"target"`
				Repository string `json:"repository_id"`
				Location   string `json:"location"`
				Node       string `json:"node"`
			}{name, r.Repository, r.Location, r.Node}
			return a.PrintLine(result, fmt.Sprintf("target %q now uses the repository %s, which node %s finds at %s", name, r.Repository, r.Node, r.Location))
		}),
	}
	cmd.Flags().StringVar(&name, "target", metapb.DefaultBackupTarget, "the `NAME` of a target of the servers")
	return cmd
}

func upgradeCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "upgrade [--target TARGET]", Short: "Convert a repository to the newest backup format", Args: cobra.NoArgs,
		Long: `Convert a repository to the newest backup format, in which a backup stores only the
changed blocks. Existing backups stay as they are, and no data is copied.

It cannot be undone, and releases up to 0.4.0 refuse the repository afterwards.
First upgrade every cluster and program that uses it. After an interruption,
repeat the command. Only a target of the servers needs the cluster.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.RunE = repositoryAction("upgrading", &place{TargetFlags: target, app: a, changes: true}, func(ctx context.Context, repo repository, _ []string, m *meter) error {
		result, err := repo.Upgrade(ctx, func(p backup.Progress) error {
			line := fmt.Sprintf("upgrading: %d of %s", p.Offset, text.Count(p.Size, "volume"))
			m.Update(line, line)
			return nil
		})
		if m.Clear(); err != nil {
			return err
		}
		return a.PrintLine(result, fmt.Sprintf("the repository has backup format %d", result.To))
	})
	return cmd
}
