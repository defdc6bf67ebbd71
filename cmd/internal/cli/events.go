package cli

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (a *app) eventsCommand() *cobra.Command {
	var follow bool
	var after uint64
	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show what happened in the cluster, oldest first",
		Long: `Show what happened in the cluster, oldest first: the newest thousand events.
With -o json each event is one line. A follower that lost its server goes on
where it was when it finds another.`,
		Example: "  gabion events --follow --after 1234",
		Args:    cobra.NoArgs,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			if follow {
				a.timeout = 0
			}
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
				show := a.eventPrinter()
				if !follow {
					return process.PastEvents(ctx, c, after, show)
				}
				err := process.Watch(ctx, c, after, show)
				if ctx.Err() != nil {
					return nil // how a person ends a follower
				}
				return err
			})
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&follow, "follow", "f", false, "keep printing what happens")
	f.Uint64Var(&after, "after", 0, "only events with a higher `INDEX`; 0: all that are kept")
	return cmd
}

// eventPrinter prints each event when it comes. So the columns of its table start with usual widths, and only grow.
func (a *app) eventPrinter() func(*metapb.Event) error {
	if a.output == "json" {
		return func(e *metapb.Event) error { return writeJSON(a.out, viewEvent(e), "") }
	}
	widths := []int{len("INDEX"), len(time.DateTime), len("VolumeResizeRequested"), len("VOLUME"), len("NODE")}
	row := func(message string, cells ...string) error {
		var line strings.Builder
		for i, c := range cells {
			c = cmp.Or(c, "-")
			widths[i] = max(widths[i], utf8.RuneCountInString(c))
			fmt.Fprintf(&line, "%-*s  ", widths[i], c)
		}
		_, err := fmt.Fprintln(a.out, line.String()+message)
		return err
	}
	headed := false
	return func(e *metapb.Event) error {
		if !headed {
			if err := row("MESSAGE", "INDEX", "TIME", "TYPE", "VOLUME", "NODE"); err != nil {
				return err
			}
			headed = true
		}
		v := viewEvent(e)
		volume := v.VolumeID
		if v.VolumeName != "" {
			volume = process.Quote(v.VolumeName)
		}
		if !strings.Contains(v.Message, v.DiskID) {
			v.Message += " (disk " + v.DiskID + ")"
		}
		return row(v.Message, strconv.FormatUint(v.Index, 10), v.Time.Local().Format(time.DateTime), v.Type, volume, v.Node)
	}
}
