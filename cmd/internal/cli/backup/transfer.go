package backup

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/security/credentials"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// ImportCommand returns `gabion volume import`.
func ImportCommand(a *app.App) *cobra.Command {
	var raw bool
	cmd := &cobra.Command{
		Use: "import NAME FILE", Short: "Create a volume from a raw image", Args: namedArgs("volume name", "image file"),
		Long: `Create a volume from a raw image: a file, or a block device that is not in use.
Holes and zeros take no space. The volume cannot be used until it is complete.
Repeating the command resumes the import of an unchanged file.

With --encrypted, the image must be a LUKS2 container, such as the export of an
encrypted volume.`,
		Example: "  gabion volume import db db.img --replicas 3",
	}
	flags := addNewVolumeFlags(cmd, "image")
	cmd.Flags().BoolVar(&raw, "raw", false, "import the bytes as they are, even if they look like qcow2 or an archive")
	cmd.RunE = longAction(a, "importing", func(ctx context.Context, args []string, m *meter) error {
		in, err := flags.request(args[0])
		if err != nil {
			return err
		}
		image, err := transfer.OpenInput(args[1], raw)
		if err != nil {
			return err
		}
		defer image.Close()
		if image.IsLUKS() && !in.GetPolicy().GetEncrypted() {
			a.Notice("the image is a LUKS2 container, which consumers unlock only in a volume imported with --encrypted")
		}
		return withCluster(ctx, a, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
			v, err := c.Import(ctx, image, in, m.report)
			if m.Clear(); err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" is ready")
		})
	})
	return cmd
}

const forceHelp = "replace an existing file, or write to a block device"

// ExportCommand returns `gabion volume export`.
func ExportCommand(a *app.App) *cobra.Command {
	var force bool
	cmd := a.WithVolumeArg(&cobra.Command{
		Use: "export NAME FILE", Short: "Write a volume or a snapshot to a raw image",
		Long: `Write a volume or a snapshot to a raw image: a sparse file, or a block device.
A volume is read through a temporary snapshot, so it can stay in use. If its
disks lack reflink, it must be detached instead. The file appears under its name
only when it is whole. Repeating the command resumes.`,
		Example: "  gabion volume export db db.img",
		RunE: longAction(a, "exporting", func(ctx context.Context, args []string, m *meter) error {
			return withCluster(ctx, a, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
				image, err := c.Export(ctx, v, transfer.Destination{Path: args[1], Overwrite: force}, m.report)
				if m.Clear(); err != nil {
					return err
				}
				return printImage(a, imageView{args[1], image.Size, image.TakenAt, v.GetPolicy().GetEncrypted()}, text.Quote(v.GetName()))
			})
		}),
	})
	cmd.Args = namedArgs("volume name", "image file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 1 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return a.CompleteVolume(cmd, args, prefix)
	}
	cmd.Flags().BoolVar(&force, "force", false, forceHelp)
	return cmd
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
				return fmt.Errorf("%s while %s: repeat the command to finish", progress.StopReason(ctx), verb)
			}
			return err
		})(cmd, args)
	}
}

// withCluster runs a transfer. If name is not empty, f also gets that volume or snapshot. Only the
// first contact is bound by the default --timeout.
func withCluster(ctx context.Context, a *app.App, m *meter, name string, f func(context.Context, transfer.Cluster, *metapb.Volume) error) error {
	var found *metapb.GetVolumeResponse
	err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		if name == "" {
			_, err = c.GetStatus(ctx, &metapb.GetStatusRequest{})
		} else {
			found, err = a.FindVolume(ctx, c, name)
		}
		return err
	})
	if err != nil {
		return err
	}
	return a.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
		notice := func(text string) { m.Clear(); a.Notice(text) }
		return f(ctx, transfer.Cluster{API: c, TLS: credentials.ForNBD(a.Identity), Notice: notice}, found.GetVolume())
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
	f.Var(app.VolumeSizeFlag{SizeFlag: app.SizeFlag{Size: &v.size}}, "size", "size of the volume, such as 10GiB (default that of the "+source+")")
	f.StringSliceVar(&v.racks, "rack", nil, "`RACK[,...]` where the volume will be used, as for volume create (default any)")
	v.policy = app.AddPolicyFlags(f)
	return v
}

func (v *newVolumeFlags) request(name string) (*metapb.CreateVolumeRequest, error) {
	policy, err := v.policy.Policy()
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

// imageView describes a raw image that a command wrote.
type imageView struct {
	File    string    `json:"file"`
	Size    int64     `json:"size"`
	TakenAt time.Time `json:"taken_at"`            // the point in time that it shows
	LUKS    bool      `json:"encrypted,omitempty"` // it is a LUKS2 container
}

func printImage(a *app.App, v imageView, volume string) error {
	return a.PrintLine(v,
		fmt.Sprintf("%s (%s) holds %s%s as of %s", v.File, block.FormatSize(v.Size), app.Choose(v.LUKS, "the LUKS2 container of ", ""), volume, app.LocalTime(v.TakenAt)))
}
