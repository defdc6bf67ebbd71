package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// lossOptions are the arguments of `recovery accept-loss`.
type lossOptions struct {
	volume string // empty with --all
	all    bool
	disks  []string
	yes    string
}

func (a *app) recoveryAcceptLossCommand() *cobra.Command {
	var o lossOptions
	cmd := &cobra.Command{
		Use:   "accept-loss NAME|--all [--disk DISK]",
		Short: "Open a closed volume although its disks do not prove its content",
		Long: `Open a volume that a quorum recovery keeps closed, from the best replicas on the
disks that are present. Writes that only other disks have are discarded, even if
those disks return later. First start every server that you still have.

The command shows the affected ranges and asks for confirmation. You must name
every disk that the volume waits for. DISK is NODE:PATH, a disk id, or a unique
prefix of an id.

With --all it opens every closed volume that waits for no other disks than the
named ones. That includes volumes without data, which open empty.`,
		Example: `  gabion recovery accept-loss db --disk 5f0c1d2e
  gabion recovery accept-loss --all --disk 5f0c1d2e,9a41b7c3`,
		Args: func(cmd *cobra.Command, args []string) error {
			if o.all {
				return cobra.NoArgs(cmd, args)
			}
			return cobra.ExactArgs(1)(cmd, args)
		},
	}
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		o.volume = strings.Join(args, "")
		return a.acceptLoss(ctx, cmd.InOrStdin(), o)
	})
	cmd.Flags().BoolVar(&o.all, "all", false, "open every closed volume that can be opened without the named disks")
	cmd.Flags().StringSliceVar(&o.disks, "disk", nil, "`DISK[,...]` to give up")
	cmd.Flags().StringVar(&o.yes, "yes", "", "confirm with the volume's `NAME`, or \"all\", instead of prompting (for scripts)")
	return cmd
}

// acceptLoss connects once per step, so that the time spent at the prompt does not count against
// --timeout.
func (a *app) acceptLoss(ctx context.Context, in io.Reader, o lossOptions) error {
	var volumes []*metapb.ClosedVolume
	var disks []string
	err := a.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		volumes, disks, err = a.selectLosses(ctx, c, o)
		return err
	})
	if err != nil {
		return err
	}
	if err := a.confirmLosses(in, volumes, o); err != nil {
		return err
	}
	for _, v := range volumes {
		request := &metapb.AcceptLossRequest{VolumeId: v.GetId(), Version: v.GetVersion(), State: v.GetState(), Disks: disks}
		if o.all {
			request.Disks = v.GetMissingDisks()
		}
		err := a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
			_, err := c.AcceptLoss(ctx, request)
			return err
		})
		if err != nil {
			return err
		}
	}
	return a.print(viewClosed(volumes), func(t *table) {
		for _, v := range volumes {
			t.line("opened volume " + text.Quote(v.GetName()))
		}
	})
}

// selectLosses returns the volumes to open, and the ids of the named disks.
func (a *app) selectLosses(ctx context.Context, c *client.Client, o lossOptions) (volumes []*metapb.ClosedVolume, disks []string, err error) {
	r, err := wholeRecovery(ctx, c)
	if err != nil {
		return nil, nil, err
	}
	for _, text := range o.disks {
		id, err := resolveMissingDisk(ctx, c, r.GetVolumes(), text)
		if err != nil {
			return nil, nil, err
		}
		disks = append(disks, id)
	}
	if o.all {
		volumes = slices.DeleteFunc(r.GetVolumes(), func(v *metapb.ClosedVolume) bool { return mayAcceptLoss(v, disks) != nil })
		if len(volumes) == 0 {
			err = fmt.Errorf("%w: giving up the named disks would open no volume: see `gabion recovery status`", block.ErrPrecondition)
		}
		// A revert needs its snapshot open.
		slices.SortStableFunc(volumes, func(x, y *metapb.ClosedVolume) int { return int(x.GetState() - y.GetState()) })
		return volumes, disks, err
	}
	found, err := a.findVolume(ctx, c, o.volume)
	if err != nil {
		return nil, nil, err
	}
	volumes = slices.DeleteFunc(r.GetVolumes(), func(v *metapb.ClosedVolume) bool { return v.GetId() != found.GetVolume().GetId() })
	if len(volumes) == 0 {
		return nil, nil, fmt.Errorf("%w: %s is open, so there is no loss to accept", block.ErrPrecondition, label(found.GetVolume()))
	}
	if err = mayAcceptLoss(volumes[0], disks); err != nil {
		fmt.Fprint(a.err, describeClosed(viewClosed(volumes)[0]))
	}
	return volumes, disks, err
}

// resolveMissingDisk is like resolveDisk, but also knows the disks that only layout records name.
func resolveMissingDisk(ctx context.Context, c metapb.MetadataClient, volumes []*metapb.ClosedVolume, text string) (string, error) {
	if _, err := block.ParseUUID(text); err == nil {
		return text, nil
	}
	r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return "", err
	}
	disks := r.GetDisks()
	for _, v := range volumes {
		for _, id := range v.GetMissingDisks() {
			if !slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return d.GetId() == id }) {
				disks = append(disks, &metapb.Disk{Id: id})
			}
		}
	}
	d, err := matchDisk(disks, text)
	return d.GetId(), err
}

func mayAcceptLoss(v *metapb.ClosedVolume, named []string) error {
	if v.GetNoReplica() {
		return fmt.Errorf("%w: no inventoried disk has data of volume %s: bring its disks back, or delete it", block.ErrPrecondition, text.Quote(v.GetName()))
	}
	if slices.ContainsFunc(v.GetMissingDisks(), func(id string) bool { return !slices.Contains(named, id) }) {
		return fmt.Errorf("%w: volume %s waits for disks: bring them back, or give them up with --disk %s",
			block.ErrPrecondition, text.Quote(v.GetName()), strings.Join(v.GetMissingDisks(), ","))
	}
	return nil
}

// confirmLosses shows what is at stake, and requires the volume's name or "all".
func (a *app) confirmLosses(in io.Reader, volumes []*metapb.ClosedVolume, o lossOptions) error {
	for _, v := range viewClosed(volumes) {
		fmt.Fprint(a.err, describeClosed(v))
	}
	want := choose(o.all, "all", volumes[0].GetName())
	answer, err := a.confirmation(in, o.yes, choose(o.all, "all", "NAME"),
		"Writes that only other disks have, also outside these ranges, will be lost permanently. Type "+choose(o.all, `"all"`, "the volume's name")+" to continue:")
	if err == nil && answer != want {
		return fmt.Errorf("%w: the confirmation must be %s, not %s: nothing was changed", block.ErrPrecondition, text.Quote(want), text.Quote(answer))
	}
	return err
}
