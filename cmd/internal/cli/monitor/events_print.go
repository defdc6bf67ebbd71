package monitor

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/eventlog"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// widestEventCell fits the name of a Kubernetes volume. A longer cell shifts only its own row.
const widestEventCell = 40

// eventPrinter prints events as they arrive. It cannot measure the whole table in advance, so
// columns start at typical widths and grow as needed.
type eventPrinter struct {
	out      io.Writer
	json     bool
	diskName func(id string) string
	claimOf  func(volumeID string) string
	widths   []int // of all columns but the last; nil until the heading is printed

	archivedBefore uint64 // the index of the oldest event that is not archived; 0: unknown
}

// PrintEvents prints events as `gabion events` does.
func PrintEvents(a *app.App, groups []*metapb.EventGroup, diskName func(string) string) error {
	return newEventPrinter(a, diskName).print(groups...)
}

func newEventPrinter(a *app.App, diskName func(string) string) *eventPrinter {
	return &eventPrinter{out: a.Out, json: a.WantsJSON(), diskName: diskName, claimOf: func(string) string { return "" }}
}

func (p *eventPrinter) isArchived(g *metapb.EventGroup) bool {
	return g.GetFirst().GetIndex() < p.archivedBefore
}

func (p *eventPrinter) print(groups ...*metapb.EventGroup) error {
	views := view.All(view.EventGroupOf, groups)
	for i := range views {
		views[i].Claim = p.claimOf(views[i].VolumeID)
	}
	if !p.json {
		return p.printRows(view.All(p.row, views))
	}
	for i, v := range views {
		v.Archived = p.isArchived(groups[i])
		if err := app.WriteJSON(p.out, v, ""); err != nil {
			return err
		}
	}
	return nil
}

func (p *eventPrinter) row(v view.EventGroup) []string {
	volume, message := v.VolumeID, v.Message
	switch {
	case v.SeveralVolumes:
		volume = "(several)"
	case v.Claim != "":
		volume = text.Quote(v.Claim)
	case v.VolumeName != "":
		volume = text.Quote(v.VolumeName)
	}
	if v.Count > 1 {
		message = fmt.Sprintf("%d events in %v, the first: %s", v.Count, max(v.LastTime.Sub(v.Time).Round(time.Second), time.Second), message)
	}
	if shortID := fmt.Sprintf("%.8s", v.DiskID); !strings.Contains(message, shortID) {
		message += "; disk " + p.diskName(v.DiskID)
	}
	if v.Actor != "" {
		message += " (by " + text.Quote(v.Actor) + ")"
	}
	cells := []string{strconv.FormatUint(v.Index, 10), v.Time.Local().Format(time.DateTime), v.Type, cmp.Or(volume, "-"), cmp.Or(v.Node, "-"), message}
	return view.All(app.Printable, cells)
}

func (p *eventPrinter) printRows(rows [][]string) error {
	if len(rows) == 0 {
		return nil
	}
	if p.widths == nil {
		p.widths = []int{0, 0, len("VolumeResizeRequested"), 0, 0}
		rows = append([][]string{{"INDEX", "TIME", "TYPE", "VOLUME", "NODE", "MESSAGE"}}, rows...)
	}
	for _, row := range rows {
		for i := range p.widths {
			if n := utf8.RuneCountInString(row[i]); n <= widestEventCell {
				p.widths[i] = max(p.widths[i], n)
			}
		}
	}
	var text strings.Builder
	for _, row := range rows {
		for i, width := range p.widths {
			fmt.Fprintf(&text, "%-*s  ", width, row[i])
		}
		text.WriteString(row[len(p.widths)] + "\n")
	}
	_, err := io.WriteString(p.out, text.String())
	return err
}

// burstReportEvery is how often --follow prints the count of a running burst.
const burstReportEvery = 5 * time.Second

// liveBursts collapses bursts for --follow, which cannot take back a line. The first events of a
// run pass at once, and the rest are counted until the next flush.
type liveBursts struct {
	runs   map[eventlog.Kind]*liveRun
	newest int64 // the time of the last event
}

type liveRun struct {
	length int
	last   int64              // the time of its last event
	held   *metapb.EventGroup // not printed yet; may be nil
}

// add returns what to print now.
func (b *liveBursts) add(e *metapb.Event) (lines []*metapb.EventGroup) {
	kind := eventlog.KindOf(e)
	b.newest = e.GetTime()
	if run := b.runs[kind]; run != nil && !eventlog.Within(eventlog.BurstGap, run.last, b.newest) {
		lines = b.flush() // which forgets the run
	}
	if b.runs == nil {
		b.runs = map[eventlog.Kind]*liveRun{}
	}
	run := b.runs[kind]
	if run == nil {
		run = &liveRun{}
		b.runs[kind] = run
	}
	run.length, run.last = run.length+1, b.newest
	if run.length >= eventlog.BurstSize {
		run.held = eventlog.Join(run.held, e)
		return lines
	}
	if e.GetVolumeId() == "" { // a NodeUp must not overtake the effects of the outage
		lines = append(lines, b.flush()...)
	}
	return append(lines, eventlog.Single(e))
}

// flush returns the events that were held back, and forgets the runs that have ended.
func (b *liveBursts) flush() (lines []*metapb.EventGroup) {
	for _, run := range b.runs {
		if run.held != nil {
			lines, run.held = append(lines, run.held), nil
		}
	}
	maps.DeleteFunc(b.runs, func(_ eventlog.Kind, run *liveRun) bool {
		return !eventlog.Within(eventlog.BurstGap, run.last, b.newest)
	})
	slices.SortFunc(lines, func(a, b *metapb.EventGroup) int { return eventlog.Compare(a.GetFirst(), b.GetFirst()) })
	return lines
}
