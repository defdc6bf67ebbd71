// Package recovery defines `gabion metadata`, `recovery` and `rescue`, for a lost quorum.
package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// Command returns `gabion recovery`.
func Command(a *app.App) *cobra.Command {
	return app.Group("recovery", "Show and open the volumes that a quorum recovery keeps closed", statusCommand(a), acceptLossCommand(a))
}

func statusCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the volumes that a quorum recovery keeps closed, and why",
		Long: `Show the volumes that a quorum recovery keeps closed, and why. A volume opens by
itself when all its disks are back and prove its content.`,
		Example: "  gabion recovery status",
		Args:    cobra.NoArgs,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			r, err := readRecovery(ctx, c)
			if err != nil {
				return err
			}
			return a.Print(viewRecovery(r), func(t *app.Table) { showRecovery(t, r, app.DiskNamer(ctx, c)) })
		}),
	}
}

// readRecovery joins all pages of GetRecovery.
func readRecovery(ctx context.Context, c *client.Client) (*metapb.GetRecoveryResponse, error) {
	var volumes []*metapb.ClosedVolume
	for after := ""; ; after = volumes[len(volumes)-1].GetName() {
		r, err := c.GetRecovery(ctx, &metapb.GetRecoveryRequest{After: after})
		if err != nil {
			return nil, err
		}
		if volumes = append(volumes, r.GetVolumes()...); !r.GetMore() || len(r.GetVolumes()) == 0 {
			r.Volumes = volumes
			return r, nil
		}
	}
}

type (
	recoveryView struct {
		Epoch  uint64       `json:"epoch"`
		Closed []closedView `json:"closed"`
		Strays []strayView  `json:"strays,omitempty"`
	}
	closedView struct {
		ID            string              `json:"id"`
		Name          string              `json:"name"`
		Size          int64               `json:"size"`
		State         string              `json:"state"`
		MissingDisks  []string            `json:"missing_disks,omitempty"`
		Ranges        []unprovenRangeView `json:"ranges,omitempty"`
		DoubtfulBytes int64               `json:"doubtful_bytes"`
		Problem       string              `json:"problem"`
		Remedy        string              `json:"remedy"`
	}
	unprovenRangeView struct {
		Offset int64  `json:"offset"`
		Length int64  `json:"length"`
		Fate   string `json:"fate"`
	}
	strayView struct {
		ID    string   `json:"id"`
		Name  string   `json:"name,omitempty"`
		Disks []string `json:"disks"`
	}
)

func viewRecovery(r *metapb.GetRecoveryResponse) recoveryView {
	stray := func(s *metapb.StrayVolume) strayView { return strayView{s.GetId(), s.GetName(), s.GetDisks()} }
	return recoveryView{r.GetEpoch(), view.All(viewClosed, r.GetVolumes()), view.All(stray, r.GetStrays())}
}

func viewClosed(c *metapb.ClosedVolume) closedView {
	v := closedView{
		ID: c.GetId(), Name: c.GetName(), Size: c.GetSize(), State: strings.ToLower(c.GetState().String()),
		MissingDisks: c.GetMissingDisks(), DoubtfulBytes: c.GetDoubtfulBytes(), Problem: c.GetProblem(), Remedy: c.GetRemedy(),
	}
	for _, r := range c.GetRanges() {
		v.Ranges = append(v.Ranges, unprovenRangeView{Offset: r.GetOffset(), Length: r.GetLength(), Fate: strings.ToLower(r.GetFate().String())})
	}
	return v
}

func showRecovery(t *app.Table, r *metapb.GetRecoveryResponse, diskName func(string) string) {
	switch n := int64(len(r.GetVolumes())); {
	case r.GetEpoch() == 0:
		t.Line("This cluster has had no quorum recovery.")
	case n == 0:
		t.Line(fmt.Sprintf("Metadata epoch %d: all volumes are open.", r.GetEpoch()))
	default:
		t.Line(fmt.Sprintf("Metadata epoch %d: %s closed.", r.GetEpoch(), text.Count(n, "volume")))
	}
	for _, c := range view.All(viewClosed, r.GetVolumes()) {
		t.Line("\n" + describeClosed(c) + "  " + c.Remedy)
	}
	for _, s := range r.GetStrays() {
		t.Line(fmt.Sprintf("\nvolume %s (%s) is on %s, but not in the metadata.\n  If this persists, it cannot be adopted: "+
			"stop the servers of those disks, and copy it out with `gabion rescue assemble %[2]s FILE DISK...`.\n"+
			"  Copy out its snapshots too, because they read its files.\n"+
			"  Then move volumes/%[2]s off those disks, and start the servers.",
			text.Quote(s.GetName()), s.GetId(), strings.Join(view.All(diskName, s.GetDisks()), ", ")))
	}
}

// describeClosed returns whole lines on a closed volume and the ranges that opening it would risk.
func describeClosed(c closedView) string {
	meanings := map[string]string{
		"unproven": "was in sync as far as is known, but may lack later writes",
		"stale":    "only on a replica that is known to lack writes",
		"lost":     "on no inventoried disk; would read as zeros",
	}
	text := fmt.Sprintf("volume %s (%s): %s\n  %s\n", text.Quote(c.Name), block.FormatSize(c.Size), c.State, c.Problem)
	rest := c.DoubtfulBytes
	for _, r := range c.Ranges {
		text += fmt.Sprintf("    %s at offset %d: %s\n", block.FormatSize(r.Length), r.Offset, meanings[r.Fate])
		rest -= r.Length
	}
	if rest > 0 {
		text += fmt.Sprintf("    and %s in further ranges\n", block.FormatSize(rest))
	}
	return text
}

// lossOptions are the arguments of `recovery accept-loss`.
type lossOptions struct {
	volume string // empty with --all
	all    bool
	disks  []string
	yes    string
}

func acceptLossCommand(a *app.App) *cobra.Command {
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
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		o.volume = strings.Join(args, "")
		return acceptLoss(ctx, a, o)
	})
	cmd.Flags().BoolVar(&o.all, "all", false, "open every closed volume that can be opened without the named disks")
	cmd.Flags().StringSliceVar(&o.disks, "disk", nil, "`DISK[,...]` to give up")
	cmd.Flags().StringVar(&o.yes, "yes", "", "confirm with the volume's `NAME`, or \"all\", instead of prompting (for scripts)")
	return cmd
}

// acceptLoss connects once per step, so that the time spent at the prompt does not count against
// --timeout.
func acceptLoss(ctx context.Context, a *app.App, o lossOptions) error {
	var volumes []*metapb.ClosedVolume
	var disks []string
	err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		volumes, disks, err = selectLosses(ctx, a, c, o)
		return err
	})
	if err != nil {
		return err
	}
	if err := confirmLosses(a, volumes, o); err != nil {
		return err
	}
	for _, v := range volumes {
		request := &metapb.AcceptLossRequest{VolumeId: v.GetId(), Version: v.GetVersion(), State: v.GetState(), Disks: disks}
		if o.all {
			request.Disks = v.GetMissingDisks()
		}
		if _, err := a.Call(ctx, metapb.MetadataClient.AcceptLoss, request); err != nil {
			return err
		}
	}
	opened := view.All(viewClosed, volumes)
	return a.PrintEach(opened, opened, func(v closedView) string { return "opened volume " + text.Quote(v.Name) })
}

// selectLosses returns the volumes to open, and the ids of the named disks.
func selectLosses(ctx context.Context, a *app.App, c *client.Client, o lossOptions) (volumes []*metapb.ClosedVolume, disks []string, err error) {
	r, err := readRecovery(ctx, c)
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
		volumes = slices.DeleteFunc(r.GetVolumes(), func(v *metapb.ClosedVolume) bool { return checkAcceptLoss(v, disks) != nil })
		if len(volumes) == 0 {
			err = fmt.Errorf("%w: giving up the named disks would open no volume: see `gabion recovery status`", block.ErrPrecondition)
		}
		// A revert needs its snapshot open.
		slices.SortStableFunc(volumes, func(x, y *metapb.ClosedVolume) int { return int(x.GetState() - y.GetState()) })
		return volumes, disks, err
	}
	found, err := a.FindVolume(ctx, c, o.volume)
	if slices.ContainsFunc(r.GetVolumes(), func(v *metapb.ClosedVolume) bool { return v.GetId() == o.volume }) && errors.Is(err, block.ErrNotFound) {
		found, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: o.volume}, OrDeleted: true})
	}
	if err != nil {
		return nil, nil, err
	}
	volumes = slices.DeleteFunc(r.GetVolumes(), func(v *metapb.ClosedVolume) bool { return v.GetId() != found.GetVolume().GetId() })
	if len(volumes) == 0 {
		return nil, nil, fmt.Errorf("%w: %s is open, so there is no loss to accept", block.ErrPrecondition, app.Label(found.GetVolume()))
	}
	if err = checkAcceptLoss(volumes[0], disks); err != nil {
		fmt.Fprint(a.Err, describeClosed(viewClosed(volumes[0])))
	}
	return volumes, disks, err
}

// resolveMissingDisk is like ResolveDisk, but also knows the disks that only layout records name.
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
	d, err := app.MatchDisk(disks, text)
	return d.GetId(), err
}

func checkAcceptLoss(v *metapb.ClosedVolume, named []string) error {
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
func confirmLosses(a *app.App, volumes []*metapb.ClosedVolume, o lossOptions) error {
	for _, v := range view.All(viewClosed, volumes) {
		fmt.Fprint(a.Err, describeClosed(v))
	}
	c := app.Confirmation{
		Warning: "writes that only other disks have, also outside these ranges, will be lost permanently",
		What:    "the volume's name", Placeholder: "NAME", Answers: []string{volumes[0].GetName()},
	}
	if o.all {
		c.What, c.Placeholder, c.Answers = `"all"`, "all", []string{"all"}
	}
	return a.Confirm(c, o.yes)
}
