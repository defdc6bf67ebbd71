package cli

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) volumeDeclareLostCommand() *cobra.Command {
	var disks []string
	var yes string
	cmd := &cobra.Command{
		Use:   "declare-lost NAME [--copy DISK]",
		Short: "Go on with an old copy when no complete one will ever come back",
		Long: `Go on with an old copy of a volume when no complete one will ever come back. What
was written since that copy was complete is lost for good, also if a disk with it
returns later. Who uses the volume is cut off: a device fails and must be made anew.

Switch the server off that has the complete copy, if it may only be unreachable from
here: it would go on serving clients that reach it, and what they write is lost, too.
A copy that was catching up when it lost its source is a mixture of old and new.

Without --copy it only shows what is left. Whatever answers and is complete must
count, so this is refused while nothing is lost. If no one disk has all parts of
the volume, name several.`,
		Example: `  gabion volume declare-lost db
  gabion volume declare-lost db --copy 81f4c72c-4591-4472-ad4f-775de69d9d8c`,
	}
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		var found *metapb.GetVolumeResponse
		err := a.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			found, err = a.findVolume(ctx, c, args[0])
			return err
		})
		if err != nil {
			return err
		}
		if len(disks) == 0 {
			d := viewDetails(found)
			return a.print(d.Members, func(t *table) { showReplicas(t, d.Members) })
		}
		if err := a.confirmLoss(cmd.InOrStdin(), found, disks, yes); err != nil { // as long as a person thinks, no call is open
			return err
		}
		return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
			v, err := c.DeclareLost(ctx, &metapb.DeclareLostRequest{Volume: byID(found), Version: found.GetVolume().GetVersion(), Disks: disks})
			if err != nil {
				return err
			}
			return a.printVolume(v, label(v)+" goes on with what is on "+strings.Join(disks, ", "))
		})
	})
	cmd.Flags().StringSliceVar(&disks, "copy", nil, "`DISK[,...]` whose copy counts from now on")
	cmd.Flags().StringVar(&yes, "yes", "", "the volume's `NAME`, for scripts: do not ask")
	return cmd
}

// showReplicas are the facts by which one is chosen.
func showReplicas(t *table, members []memberView) {
	t.row("DISK", "NODE", "RACK", "THERE", "COPY", "MISSES WRITES SINCE", "GENERATION")
	for _, m := range members {
		state, since := "complete", ""
		if m.State != "in" {
			state, since = "old", "unknown"
			if !m.LeftAt.IsZero() {
				since = age(m.LeftAt)
			}
		}
		t.row(m.DiskID, m.Node, m.Rack, choose(m.Away, "no", "yes"), state, since, fmt.Sprint(m.Generation))
	}
}

// confirmLoss wants the volume's name typed.
func (a *app) confirmLoss(in io.Reader, v *metapb.GetVolumeResponse, disks []string, yes string) error {
	name := v.GetVolume().GetName()
	if yes == "" {
		fmt.Fprintf(a.err, "What %s has beyond the copy on %s is lost for good. Type the volume's name to go on: ", label(v.GetVolume()), strings.Join(disks, ", "))
		line, err := bufio.NewReader(in).ReadString('\n')
		if err != nil && line == "" {
			return fmt.Errorf("%w: nothing was typed, and nothing is changed: --yes NAME is for scripts", block.ErrPrecondition)
		}
		yes = strings.TrimRight(line, "\r\n")
	}
	if yes != name {
		return fmt.Errorf("%w: the volume is called %s, not %s: nothing is changed", block.ErrPrecondition, process.Quote(name), process.Quote(yes))
	}
	return nil
}
