package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) recoveryCommand() *cobra.Command {
	return group("recovery", "Show and open the volumes that a quorum recovery keeps closed", a.recoveryStatusCommand(), a.recoveryAcceptLossCommand())
}

func (a *app) recoveryStatusCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the volumes that a quorum recovery keeps closed, and why",
		Long: `Show the volumes that a quorum recovery keeps closed, and why. A volume opens by
itself when all its disks are back and prove its content.`,
		Example: "  gabion recovery status",
		Args:    cobra.NoArgs,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			r, err := wholeRecovery(ctx, c)
			if err != nil {
				return err
			}
			return a.print(viewRecovery(r), func(t *table) { showRecovery(t, r, diskNamer(ctx, c)) })
		}),
	}
}

// wholeRecovery joins all pages of GetRecovery.
func wholeRecovery(ctx context.Context, c *client.Client) (*metapb.GetRecoveryResponse, error) {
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
		ID            string      `json:"id"`
		Name          string      `json:"name"`
		Size          int64       `json:"size"`
		State         string      `json:"state"`
		MissingDisks  []string    `json:"missing_disks,omitempty"`
		Ranges        []doubtView `json:"ranges,omitempty"`
		DoubtfulBytes int64       `json:"doubtful_bytes"`
		Problem       string      `json:"problem"`
		Remedy        string      `json:"remedy"`
	}
	doubtView struct {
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
	view := recoveryView{Epoch: r.GetEpoch(), Closed: viewClosed(r.GetVolumes())}
	for _, s := range r.GetStrays() {
		view.Strays = append(view.Strays, strayView{ID: s.GetId(), Name: s.GetName(), Disks: s.GetDisks()})
	}
	return view
}

func viewClosed(volumes []*metapb.ClosedVolume) []closedView {
	views := []closedView{}
	for _, c := range volumes {
		view := closedView{
			ID: c.GetId(), Name: c.GetName(), Size: c.GetSize(), State: strings.ToLower(c.GetState().String()),
			MissingDisks: c.GetMissingDisks(), DoubtfulBytes: c.GetDoubtfulBytes(), Problem: c.GetProblem(), Remedy: c.GetRemedy(),
		}
		for _, r := range c.GetRanges() {
			view.Ranges = append(view.Ranges, doubtView{Offset: r.GetOffset(), Length: r.GetLength(), Fate: strings.ToLower(r.GetFate().String())})
		}
		views = append(views, view)
	}
	return views
}

func showRecovery(t *table, r *metapb.GetRecoveryResponse, diskName func(string) string) {
	switch n := int64(len(r.GetVolumes())); {
	case r.GetEpoch() == 0:
		t.line("This cluster has had no quorum recovery.")
	case n == 0:
		t.line(fmt.Sprintf("Metadata epoch %d: all volumes are open.", r.GetEpoch()))
	default:
		t.line(fmt.Sprintf("Metadata epoch %d: %s closed.", r.GetEpoch(), count(n, "volume")))
	}
	for _, c := range viewClosed(r.GetVolumes()) {
		t.line("\n" + describeClosed(c) + "  " + c.Remedy)
	}
	for _, s := range r.GetStrays() {
		var disks []string
		for _, id := range s.GetDisks() {
			disks = append(disks, diskName(id))
		}
		t.line(fmt.Sprintf("\nvolume %s (%s) is on %s, but not in the metadata.\n  If this persists, it cannot be adopted: copy it out with `gabion rescue`.",
			text.Quote(s.GetName()), s.GetId(), strings.Join(disks, ", ")))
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
