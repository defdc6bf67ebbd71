package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const resizeHelp = `Grow a volume, even while it is in use. A volume cannot shrink. A size that starts
with + is added to the volume's size, each time you run the command.`

func (a *app) volumeResizeCommand() *cobra.Command {
	var size int64
	var relative bool
	cmd := &cobra.Command{
		Use:     "resize NAME --size SIZE",
		Short:   "Grow a volume, even while it is in use",
		Long:    resizeHelp + "\n\n" + sizeHelp,
		Example: "  gabion volume resize db --size 20GiB\n  gabion volume resize db --size +5GiB",
		RunE: a.action(func(ctx context.Context, args []string) error {
			if size == 0 {
				return process.Usagef("the new size is missing: add --size, for example --size 20GiB")
			}
			return a.withVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
				if relative { // the request has the sum, so that the client can repeat it
					size += requestedSize(found.GetVolume())
				}
				stored, err := found.GetVolume().GetPolicy().StoredSize(size)
				if err != nil {
					return err
				}
				v, err := c.ResizeVolume(ctx, &metapb.ResizeVolumeRequest{Volume: byID(found), Size: stored})
				if err != nil {
					if relative && (apiclient.Transient(err) || errors.Is(err, context.Canceled) || errors.Is(err, block.ErrMoved)) {
						return withAdvice(err, fmt.Sprintf("To retry without growing the volume twice, use --size %d", size))
					}
					return err
				}
				return a.printVolume(v, label(v)+" is resized")
			})
		}),
	}
	cmd.Flags().Var(newSizeFlag{volumeSizeFlag{sizeFlag{&size}}, &relative}, "size", "new size of the volume, such as 20GiB, or an increase, such as +5GiB")
	return cmd
}

// requestedSize returns the size that users see once a resize in progress has finished.
func requestedSize(v *metapb.Volume) int64 {
	return v.GetPolicy().UsableSize(max(v.GetSize(), v.GetWantedSize()))
}
