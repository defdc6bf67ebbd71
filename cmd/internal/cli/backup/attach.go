package backup

import (
	"context"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/server/backup/export"
)

const attachHelp = `Serve a backup as a read-only NBD export, without restoring it. The command prints
the export's URI, and runs until it is interrupted. It needs no cluster and no
disk space, and downloads only what clients read. Only the user who runs the
command, and root, can connect to its UNIX socket.

` + selectorHelp

// attachedView describes the export of a backup.
type attachedView struct {
	URI    string        `json:"uri"`
	Backup backup.Backup `json:"backup"`
}

func attachCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "attach BACKUP --target TARGET", Short: "Serve a backup over NBD, read-only, without restoring it", Long: attachHelp, Args: namedArgs("backup id or volume"),
		Example: "  gabion backup attach db --before '2026-01-02 15:00' --target /mnt/backups --key-file backup.key",
	}
	target, which := app.AddTargetFlags(cmd), addSelectorFlags(cmd)
	cmd.RunE = longAction(a, "attaching", func(ctx context.Context, args []string, m *meter) error {
		from := &place{TargetFlags: target, app: a, meter: m}
		if err := which.check(args[0]); err != nil {
			return err
		}
		repo, b, err := from.findItself(ctx, which, args[0], func() error {
			return process.Usagef("the command reads the target itself: give --target %s, with the target's credentials and key", from.location)
		})
		if err != nil {
			return err
		}
		reader, err := repo.OpenReader(ctx, b.ID, backup.NewReadCache())
		if err != nil {
			return err
		}
		defer reader.Close()
		return serve(ctx, from, reader)
	})
	return cmd
}

// serve listens in a private directory, because the export has no secret name and its data is decrypted.
func serve(ctx context.Context, from *place, reader *backup.Reader) error {
	dir, err := os.MkdirTemp("", "gabion-backup-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	socket := filepath.Join(dir, "nbd.sock")
	ln, err := daemon.ListenUnix(socket, "TMPDIR")
	if err != nil {
		return err
	}
	defer ln.Close()
	if reader.Encrypted {
		from.notice("the volume is encrypted, so the export is a LUKS2 container")
	}
	if reader.Missing != nil {
		from.notice("the backup is incomplete, so reads fail in " + reader.Missing.String())
	}
	uri := "nbd+unix:///?socket=" + strings.NewReplacer("%2F", "/", "+", "%20").Replace(url.QueryEscape(socket))
	if err := from.app.PrintLine(attachedView{uri, reader.Backup}, uri); err != nil {
		return err
	}
	return export.Serve(ctx, ln, reader, func(err error) { from.app.Notice("a read has failed: " + err.Error()) })
}
