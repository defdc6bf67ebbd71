package cli

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// widestEventCell fits the name of a Kubernetes volume. A longer cell shifts only its own row.
const widestEventCell = 40

// eventGroupView is an event. If it is the first of a burst, it has the further fields too.
type eventGroupView struct {
	eventView
	Count          int64     `json:"count,omitempty"`
	LastIndex      uint64    `json:"last_index,omitempty"`
	LastTime       time.Time `json:"last_time,omitzero"`
	SeveralVolumes bool      `json:"several_volumes,omitempty"`
	Archived       bool      `json:"archived,omitempty"` // events next to it may be missing
}

func viewEventGroup(g *metapb.EventGroup) eventGroupView {
	v := eventGroupView{eventView: viewEvent(g.GetFirst())}
	if g.GetCount() > 1 {
		v.Count, v.LastIndex, v.LastTime, v.SeveralVolumes = g.GetCount(), g.GetLastIndex(), unixTime(g.GetLastTime()), g.GetSeveralVolumes()
	}
	return v
}

// eventPrinter prints events as they arrive. It cannot measure the whole table in advance, so
// columns start at typical widths and grow as needed.
type eventPrinter struct {
	out      io.Writer
	json     bool
	diskName func(id string) string
	widths   []int // of all columns but the last; nil until the heading is printed

	archivedBefore uint64 // the index of the oldest event that is not archived; 0: unknown
}

func (a *app) newEventPrinter(diskName func(string) string) *eventPrinter {
	return &eventPrinter{out: a.out, json: a.wantsJSON(), diskName: diskName}
}

func (p *eventPrinter) isArchived(g *metapb.EventGroup) bool {
	return g.GetFirst().GetIndex() < p.archivedBefore
}

func (p *eventPrinter) print(groups ...*metapb.EventGroup) error {
	views := viewAll(viewEventGroup, groups)
	if !p.json {
		return p.printRows(viewAll(p.row, views))
	}
	for i, v := range views {
		v.Archived = p.isArchived(groups[i])
		if err := writeJSON(p.out, v, ""); err != nil {
			return err
		}
	}
	return nil
}

func (p *eventPrinter) row(v eventGroupView) []string {
	volume, message := v.VolumeID, v.Message
	switch {
	case v.SeveralVolumes:
		volume = "(several)"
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
	return viewAll(printable, cells)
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
