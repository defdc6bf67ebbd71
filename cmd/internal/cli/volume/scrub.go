package volume

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const scrubHelp = `Read all replicas of a volume or snapshot, verify their checksums, compare them
with each other, and repair bad blocks. The volume stays in use. If a scrub is
already running, the command follows that one.

The command shows progress until the scrub ends, with no time limit unless
--timeout is given. Interrupting it does not stop the scrub; --cancel does.

It exits with 1 if blocks are lost, or if the replicas disagree without a majority.
Restore such blocks from a backup: overwriting a whole 4KiB block heals it.`

func scrubCommand(a *app.App) *cobra.Command {
	var noWait, cancel bool
	cmd := &cobra.Command{
		Use: "scrub NAME", Short: "Verify and repair all replicas of a volume or snapshot", Long: scrubHelp,
		Example: "  gabion volume scrub db\n  gabion volume scrub db --no-wait",
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		var v *metapb.Volume
		var scrub *metapb.Scrub
		err := a.WithVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			r, err := c.ScrubVolume(ctx, &metapb.ScrubVolumeRequest{Volume: app.RefByID(found), Cancel: cancel})
			v, scrub = found.GetVolume(), r.GetScrub()
			return err
		})
		switch {
		case err != nil:
			return err
		case cancel:
			return a.PrintLine(view.ScrubOf(scrub),
				app.Label(v)+app.Choose(scrub == nil, " is not being scrubbed", " is no longer being scrubbed"))
		case noWait:
			return a.PrintLine(view.ScrubOf(scrub),
				fmt.Sprintf("%s is being scrubbed: see `gabion volume show %s`", app.Label(v), app.Argument(v)))
		}
		w := scrubWatch{volume: v, scrub: scrub, display: progress.New(a.Err)}
		var result scrubResult
		err = a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			if err := w.run(ctx, c); err != nil {
				return err
			}
			q := &metapb.ListEventsRequest{Types: []string{"BlocksUnverified"}, VolumeId: v.GetId(), MaxEntries: unverifiedShown}
			history, err := c.ListEvents(ctx, q)
			result = scrubResult{view.ScrubOf(w.scrub), view.All(view.EventGroupOf, history.GetGroups())}
			if err != nil {
				a.Notice(fmt.Sprintf("the result may omit unverified blocks, because the events could not be read: %v", err))
			}
			return nil
		})
		if err != nil {
			return err
		}
		return printScrubResult(a, v, result)
	})
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "start the scrub and return at once")
	cmd.Flags().BoolVar(&cancel, "cancel", false, "stop the running scrub; if there is none, -o json prints null")
	return cmd
}

// unverifiedShown is the number of reports of unverified blocks that a scrub's result repeats.
const unverifiedShown = 5

// scrubResult is a finished scrub.
type scrubResult struct {
	*view.Scrub
	// Unverified has the newest reports of blocks that were accepted in doubt. Those blocks have had
	// valid checksums since, so no scrub can find them.
	Unverified []view.EventGroup `json:"unverified,omitempty"`
}

// printScrubResult prints a finished scrub, and fails if it left damage.
func printScrubResult(a *app.App, v *metapb.Volume, s scrubResult) error {
	err := a.Print(s, func(t *app.Table) {
		t.Line(app.Label(v) + app.Choose(s.Partial, " is partly scrubbed", " is scrubbed"))
		t.Row("checked", block.FormatSize(s.Checked))
		t.Row("repaired", text.Count(s.Repaired, "block"))
		t.Row("lost", text.Count(s.Lost, "block"))
		t.Row("conflicts", text.Count(s.Conflicts, "block"))
		showDamage(t, s.Scrub)
		for _, e := range s.Unverified {
			t.Row("unverified", e.Time.Format(time.RFC3339)+": "+e.Message)
		}
		if s.Partial {
			t.Row("partial", "Some replicas were not verified or compared. Scrub again when all are in sync.")
		}
	})
	if err != nil || s.Lost+s.Conflicts == 0 {
		return err
	}
	return fmt.Errorf("%w: %s has %s and %s: restore the damaged ranges from a backup", block.ErrCorrupt,
		app.Label(v), text.Count(s.Lost, "lost block"), text.Count(s.Conflicts, "conflicting block"))
}

// scrubStallAfter spans several of a primary's reports, so that a problem that does not hold the
// scrub up is not given as its reason.
const scrubStallAfter = 30 * time.Second

// scrubWatch follows one scrub.
type scrubWatch struct {
	volume  *metapb.Volume
	scrub   *metapb.Scrub // as last reported
	movedAt time.Time     // of the last progress
	display progress.Display
}

func (w *scrubWatch) run(ctx context.Context, c metapb.MetadataClient) error {
	w.movedAt = time.Now()
	return w.display.Follow(ctx, "scrub", func(ctx context.Context) (bool, error) { return w.poll(ctx, c) })
}

func (w *scrubWatch) poll(ctx context.Context, c metapb.MetadataClient) (done bool, err error) {
	r, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: w.volume.GetId()}})
	if err != nil {
		return false, err
	}
	state := r.GetVolume().GetIntegrity()
	if last := state.GetLast(); last != nil && last.GetId() >= w.scrub.GetId() {
		w.scrub = last
		return true, nil
	}
	s := state.GetRunning()
	if s == nil || s.GetId() != w.scrub.GetId() {
		return false, fmt.Errorf("%w: the scrub of %s was cancelled: see `gabion events`", block.ErrPrecondition, app.Label(w.volume))
	}
	amount := block.FormatSize(s.GetBytesDone()) + " of " + block.FormatSize(s.GetBytesTotal())
	w.display.Update("scrubbing "+progress.Bar(s.GetBytesDone(), s.GetBytesTotal())+"  "+amount, "scrubbing: "+amount)
	switch conditions := r.GetConditions(); {
	case s.GetOffset() != w.scrub.GetOffset():
		w.movedAt = time.Now()
		w.display.Explain("")
	case time.Since(w.movedAt) >= scrubStallAfter && len(conditions) > 0:
		w.display.Explain(conditions[0].GetProblem() + " " + conditions[0].GetRemedy())
	}
	w.scrub = s
	return false, nil
}
