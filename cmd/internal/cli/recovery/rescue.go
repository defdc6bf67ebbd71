package recovery

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/server/rescue"
	"github.com/gabion-storage/gabion/server/vfs"
)

const rescueListHelp = `List the volumes and snapshots on the disks of stopped servers, and say whether
the disks hold all of each. Give every disk of the cluster that you have. The
command contacts no server, writes to no disk, and does not verify checksums.`

const rescueAssembleHelp = `Assemble a volume or snapshot, given by name, id or NAMESPACE/CLAIM, into the
new sparse raw image FILE. The command takes each range from its newest replicas
and verifies their checksums. It contacts no server and writes to no disk. Give
every disk of the cluster that you have.

If a range is missing, corrupt or of unproven age, the command names it, calls
the image FILE.incomplete and exits with 1. If it is interrupted, repeat it to
resume.`

// RescueCommand returns `gabion rescue`.
func RescueCommand(a *app.App) *cobra.Command {
	return app.Group("rescue", "Read volumes from the disks alone, without a cluster", rescueListCommand(a), rescueAssembleCommand(a))
}

func rescueListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list DISK...",
		Short:   "List the volumes and snapshots on disks",
		Long:    rescueListHelp,
		Example: "  gabion rescue list /mnt/disks/*",
		Args:    rescueArgs(0, "DISK..."),
		RunE: a.Action(func(_ context.Context, args []string) error {
			disks, err := openDisks(a, args)
			if err != nil {
				return err
			}
			defer disks.Close()
			volumes := disks.List()
			return a.Print(volumes, func(t *app.Table) { fillRescueList(t, volumes) })
		}),
	}
}

func rescueAssembleCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "assemble VOLUME FILE DISK...",
		Short:   "Assemble a volume from disks into a raw image",
		Long:    rescueAssembleHelp,
		Example: "  gabion rescue assemble db /srv/db.raw /mnt/disks/*",
		Args:    rescueArgs(2, "VOLUME FILE DISK..."),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		ctx, cancel := apiclient.WithLimit(ctx, a.WaitLimit(cmd))
		defer cancel()
		return rescueAssemble(ctx, a, args[0], args[1], args[2:])
	})
	return cmd
}

// rescueArgs requires at least one disk after the fixed arguments.
func rescueArgs(fixed int, usage string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) <= fixed || slices.Contains(args, "") {
			return fmt.Errorf("missing or empty argument: %s %s", cmd.CommandPath(), usage)
		}
		return nil
	}
}

// openDisks also warns of doubtful mounts, because a volume that one hides is in no result.
func openDisks(a *app.App, paths []string) (*rescue.Disks, error) {
	disks, err := rescue.Open(vfs.OS{}, paths)
	if err != nil {
		return nil, err
	}
	for _, doubt := range disks.Doubts {
		a.Notice(doubt)
	}
	return disks, nil
}

func rescueAssemble(ctx context.Context, a *app.App, volume, file string, paths []string) error {
	if info, err := os.Stat(file); file == "-" || err == nil && info.IsDir() {
		return process.Usagef("FILE must be the name of a new file, not %s", text.Quote(file))
	}
	disks, err := openDisks(a, paths)
	if err != nil {
		return err
	}
	defer disks.Close()
	id, err := disks.Find(volume)
	if err != nil {
		return err
	}
	bar := progress.New(a.Err)
	r, err := disks.Assemble(ctx, id, file, func(done, total int64) {
		if bar.Due() {
			amount := fmt.Sprintf("%s of %s", block.FormatSize(done), block.FormatSize(total))
			bar.Update(progress.Bar(done, total)+"  "+amount, "assembled "+amount)
		}
	})
	bar.Clear()
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("%w: stopped before %s was finished: repeat the command to resume", progress.Stopped(ctx), file)
	}
	if err != nil {
		return err
	}
	if r.Claim == volume && r.Name != volume {
		a.Notice(fmt.Sprintf("the claim's only volume on these disks is %s, created %s; if the claim was recreated later, its data is on other disks",
			text.Quote(r.Name), app.LocalTime(r.CreatedAt)))
	}
	if err := a.Print(r, func(t *app.Table) { fillRescueResult(t, r) }); err != nil || r.Whole {
		return err
	}
	return fmt.Errorf("the image cannot be trusted: %s. It is kept as %s; rename it if you accept that", rescueState(r.Volume), r.File)
}

func fillRescueList(t *app.Table, volumes []rescue.Volume) {
	if len(volumes) == 0 {
		t.Line("These disks have no volumes. A volume that was never written is on no disk.")
		return
	}
	t.Row("NAME", "KIND", "SIZE", "DISKS", "ID", "STATE", "CLAIM")
	for _, v := range volumes {
		t.Row(app.Choose(v.Name == "", "", text.Quote(v.Name)), v.Kind, block.FormatSize(v.Size), fmt.Sprint(len(v.Disks)), v.ID.String(), rescueState(v), app.ClaimCell(v.Claim))
	}
	for _, v := range volumes {
		for _, note := range rescueNotes(v) {
			t.Line(app.Choose(v.Name == "", v.ID.String(), text.Quote(v.Name)) + ": " + note)
		}
	}
}

func rescueNotes(v rescue.Volume) []string {
	notes := slices.Clone(v.Notes)
	for _, id := range v.Needs {
		notes = append(notes, fmt.Sprintf("a proof needs the current content of disk %s", id))
	}
	return notes
}

// rescueState sums up the ranges of each problem, such as "1GiB missing, 4KiB corrupt".
func rescueState(v rescue.Volume) string {
	if len(v.Ranges) == 0 {
		return app.Choose(v.Whole, "whole", "no usable image")
	}
	totals := map[rescue.Problem]int64{}
	for _, r := range v.Ranges {
		totals[r.Problem] += r.Length
	}
	var parts []string
	for _, p := range []rescue.Problem{rescue.Unfinished, rescue.Missing, rescue.Corrupt, rescue.Stale, rescue.Conflict, rescue.Unproven} {
		if totals[p] > 0 {
			parts = append(parts, block.FormatSize(totals[p])+" "+app.Choose(p == rescue.Conflict, "in conflict", string(p)))
		}
	}
	return strings.Join(parts, ", ")
}

func fillRescueResult(t *app.Table, r rescue.Result) {
	t.Line(fmt.Sprintf("Wrote %s: %s, with %s of data.", r.File, block.FormatSize(r.Size), block.FormatSize(r.Data)))
	if r.Whole {
		t.Line("It holds every flushed write.")
	}
	if r.BlockSize != 0 {
		t.Line(fmt.Sprintf("Its block size is %d: import it with --block-size %[1]d.", r.BlockSize))
	} else {
		t.Line("The disks do not record its block size, which is 4096 unless the volume was created with --block-size 512.")
	}
	for _, c := range []struct {
		bytes int64
		text  string
	}{
		{r.Resumed, "an earlier run had written the first %s"},
		{r.Replaced, "%s of bad blocks came from other replicas"},
		{r.Unverified, "%s of data had no usable checksum, as after a crash or with checksums off"},
		{r.Unsettled, "the replicas differ in %s of blocks that were being written"},
	} {
		if c.bytes > 0 {
			t.Line("Note: " + fmt.Sprintf(c.text, block.FormatSize(c.bytes)) + ".")
		}
	}
	if r.Encrypted {
		t.Line("Note: the volume is encrypted; open the image with cryptsetup.")
	}
	for _, note := range rescueNotes(r.Volume) {
		t.Line("Note: " + note + ".")
	}
	if len(r.Ranges) > 0 {
		t.Row("OFFSET", "LENGTH", "PROBLEM", "DETAIL")
	}
	for _, x := range r.Ranges {
		t.Row(fmt.Sprint(x.Offset), fmt.Sprint(x.Length), string(x.Problem), x.Detail)
	}
}
