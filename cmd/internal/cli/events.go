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
		Short: "List cluster events, oldest first",
		Long: `List the cluster's most recent 1,000 events, oldest first. With -o json, each
event is one line. If --follow loses its server, it resumes at the same position
on another one.`,
		Example: "  gabion events --follow --after 1234",
		Args:    cobra.NoArgs,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			if follow {
				a.timeout = 0
			}
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
				show := a.eventPrinter(diskNamer(ctx, c))
				if !follow {
					return process.PastEvents(ctx, c, after, show)
				}
				err := process.Watch(ctx, c, after, show)
				if ctx.Err() != nil {
					return nil // an interrupt is the normal way to stop --follow
				}
				return err
			})
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&follow, "follow", "f", false, "keep printing new events")
	f.Uint64Var(&after, "after", 0, "list only events after this `INDEX`; 0 lists all retained events")
	return cmd
}

// eventPrinter prints each event as it arrives. It cannot measure the table in advance, so columns
// start at typical widths and grow as needed.
func (a *app) eventPrinter(diskName func(string) string) func(*metapb.Event) error {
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
		if shortID := fmt.Sprintf("%.8s", v.DiskID); !strings.Contains(v.Message, shortID) {
			v.Message += "; disk " + diskName(v.DiskID)
		}
		if v.Actor != "" {
			v.Message += " (by " + process.Quote(v.Actor) + ")"
		}
		return row(v.Message, strconv.FormatUint(v.Index, 10), v.Time.Local().Format(time.DateTime), v.Type, volume, v.Node)
	}
}
