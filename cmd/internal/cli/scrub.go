package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const scrubHelp = `Read all replicas of a volume or snapshot, verify their checksums, compare them
with each other, and repair bad blocks. The volume stays in use. If a scrub is
already running, the command follows that one.

The command shows progress until the scrub ends, with no time limit unless
--timeout is given. Interrupting it does not stop the scrub; --cancel does.

It exits with 1 if blocks are lost, or if the replicas disagree without a majority.
Restore such blocks from a backup: overwriting a whole 4KiB block heals it.`

func (a *app) volumeScrubCommand() *cobra.Command {
	var noWait, cancel bool
	cmd := &cobra.Command{
		Use: "scrub NAME", Short: "Verify and repair all replicas of a volume or snapshot", Long: scrubHelp,
		Example: "  gabion volume scrub db\n  gabion volume scrub db --no-wait",
	}
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		var v *metapb.Volume
		var scrub *metapb.Scrub
		err := a.withVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			r, err := c.ScrubVolume(ctx, &metapb.ScrubVolumeRequest{Volume: byID(found), Cancel: cancel})
			v, scrub = found.GetVolume(), r.GetScrub()
			return err
		})
		switch {
		case err != nil:
			return err
		case cancel:
			return a.printLine(viewScrub(scrub),
				label(v)+choose(scrub == nil, " is not being scrubbed", " is no longer being scrubbed"))
		case noWait:
			return a.printLine(viewScrub(scrub),
				fmt.Sprintf("%s is being scrubbed: see `gabion volume show %s`", label(v), text.Quote(v.GetName())))
		}
		w := scrubWatch{volume: v, scrub: scrub, display: newProgress(a.err)}
		if err := a.withClientFor(ctx, a.waitLimit(cmd), func(ctx context.Context, c *client.Client) error { return w.run(ctx, c) }); err != nil {
			return err
		}
		return a.printScrubResult(v, viewScrub(w.scrub))
	})
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "start the scrub and return at once")
	cmd.Flags().BoolVar(&cancel, "cancel", false, "stop the running scrub; if there is none, -o json prints null")
	return cmd
}

// printScrubResult prints a finished scrub, and fails if it left damage.
func (a *app) printScrubResult(v *metapb.Volume, s *scrubView) error {
	err := a.print(s, func(t *table) {
		t.line(label(v) + choose(s.Partial, " is partly scrubbed", " is scrubbed"))
		t.row("checked", block.FormatSize(s.Checked))
		t.row("repaired", count(s.Repaired, "block"))
		t.row("lost", count(s.Lost, "block"))
		t.row("conflicts", count(s.Conflicts, "block"))
		s.showDamage(t)
		if s.Partial {
			t.row("partial", "Some replicas were not verified or compared. Scrub again when all are in sync.")
		}
	})
	if err != nil || s.Lost+s.Conflicts == 0 {
		return err
	}
	return fmt.Errorf("%w: %s has %s and %s: restore the damaged ranges from a backup", block.ErrCorrupt,
		label(v), count(s.Lost, "lost block"), count(s.Conflicts, "conflicting block"))
}

// scrubStallAfter spans several of a primary's reports, so that a problem that does not hold the
// scrub up is not given as its reason.
const scrubStallAfter = 30 * time.Second

// scrubWatch follows one scrub.
type scrubWatch struct {
	volume  *metapb.Volume
	scrub   *metapb.Scrub // as last reported
	movedAt time.Time     // of the last progress
	display progress
}

func (w *scrubWatch) run(ctx context.Context, c metapb.MetadataClient) error {
	w.movedAt = time.Now()
	return w.display.follow(ctx, "scrub", func(ctx context.Context) (bool, error) { return w.poll(ctx, c) })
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
		return false, fmt.Errorf("%w: the scrub of %s was cancelled: see `gabion events`", block.ErrPrecondition, label(w.volume))
	}
	amount := block.FormatSize(s.GetBytesDone()) + " of " + block.FormatSize(s.GetBytesTotal())
	w.display.update("scrubbing "+progressBar(s.GetBytesDone(), s.GetBytesTotal())+"  "+amount, "scrubbing: "+amount)
	switch conditions := r.GetConditions(); {
	case s.GetOffset() != w.scrub.GetOffset():
		w.movedAt = time.Now()
		w.display.explain("")
	case time.Since(w.movedAt) >= scrubStallAfter && len(conditions) > 0:
		w.display.explain(conditions[0].GetProblem() + " " + conditions[0].GetRemedy())
	}
	w.scrub = s
	return false, nil
}
