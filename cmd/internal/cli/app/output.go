package app

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// Print writes v as JSON, or the table that fill produces. Package view has the rules for JSON.
func (a *App) Print(v any, fill func(*Table)) error {
	if a.WantsJSON() {
		return WriteJSON(a.Out, v, "  ")
	}
	t := Table{tabwriter.NewWriter(a.Out, 0, 8, 2, ' ', 0)}
	fill(&t)
	return t.w.Flush()
}

// PrintLine writes v as JSON, or else one line.
func (a *App) PrintLine(v any, line string) error {
	return a.Print(v, func(t *Table) { t.Line(line) })
}

// PrintEach writes v as JSON, or else one line for each item.
func (a *App) PrintEach[T any](v any, items []T, line func(T) string) error {
	return a.Print(v, func(t *Table) {
		for _, item := range items {
			t.Line(line(item))
		}
	})
}

// WantsJSON reports whether -o json is in effect.
func (a *App) WantsJSON() bool { return a.output == "json" }

// Notice prints a remark on standard error, at most once.
func (a *App) Notice(text string) {
	if !slices.Contains(a.noticed, text) {
		a.noticed = append(a.noticed, text)
		fmt.Fprintln(a.Err, "gabion:", text)
	}
}

// WriteJSON writes v on one line, unless indent is set.
func WriteJSON(w io.Writer, v any, indent string) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", indent)
	return e.Encode(v)
}

// Table is text in columns.
type Table struct{ w *tabwriter.Writer }

// Row writes one line; an empty cell becomes a dash, so that columns can be counted.
func (t *Table) Row(cells ...string) {
	for i, c := range cells {
		cells[i] = cmp.Or(c, "-")
	}
	t.Line(strings.Join(cells, "\t"))
}

// LocalTime formats a time for a table. It has the zone, because schedules and the names of scheduled
// snapshots are in UTC. The zero time is empty.
func LocalTime(t time.Time) string { return Choose(t.IsZero(), "", units.FormatTime(t.Local())) }

// Age returns the time since t in a single unit, such as 5m or 3d.
func Age(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	d := max(time.Since(t), 0)
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%ds", int(d.Seconds()))
	case d < 2*time.Hour:
		return fmt.Sprintf("%dm", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%dh", int(d.Hours()))
	}
	return fmt.Sprintf("%dd", int(d.Hours())/24)
}

// Line writes text that belongs to no column. Print reports a failure.
func (t *Table) Line(text string) { _, _ = io.WriteString(t.w, text+"\n") }

// Choose returns one of two texts.
func Choose(b bool, yes, no string) string {
	if b {
		return yes
	}
	return no
}

// PrintVolume reports a change: v in JSON, otherwise the sentence.
func (a *App) PrintVolume(v *metapb.Volume, sentence string) error {
	return a.PrintLine(view.VolumeOf(v), sentence)
}

// PrintVolumes is PrintVolume for several volumes with the same outcome, such as "is ready".
func (a *App) PrintVolumes(volumes []*metapb.Volume, outcome string) error {
	return a.PrintEach(view.All(view.VolumeOf, volumes), volumes, func(v *metapb.Volume) string { return Label(v) + " " + outcome })
}

// Label names a volume in a message, such as "volume db (10GiB)".
func Label(v *metapb.Volume) string {
	about := block.FormatSize(RequestedSize(v))
	if v.GetClaim() != nil {
		about = text.Quote(v.GetClaim().Text()) + ", " + about
	}
	return fmt.Sprintf("%s %s (%s)", Choose(v.GetSnapshot(), "snapshot", "volume"), text.Quote(v.GetName()), about)
}

// ClaimCell formats NAMESPACE/NAME for a table, which has "-" for no claim.
func ClaimCell(claim string) string { return Choose(claim == "", "-", text.Quote(claim)) }

// RequestedSize returns the size that users see once a resize in progress has finished.
func RequestedSize(v *metapb.Volume) int64 {
	return v.GetPolicy().UsableSize(max(v.GetSize(), v.GetWantedSize()))
}

// WithPeriod ends a non-empty s with a period.
func WithPeriod(s string) string {
	if s == "" || strings.HasSuffix(s, ".") {
		return s
	}
	return s + "."
}

// Printable replaces control characters, which names and servers' errors may contain, with spaces.
func Printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, text)
}

// Argument names a volume in a suggested command: by its name if that is safe to paste, or else by
// its id.
func Argument(v *metapb.Volume) string {
	if name := v.GetName(); text.ShellWord(name) == name && !strings.HasPrefix(name, "-") {
		return name
	}
	return v.GetId()
}

// Confirmation is the question that a command asks before it gives up data.
type Confirmation struct {
	Warning     string   // what is at stake, as a clause
	What        string   // what the user must type, such as "the volume's name"
	Placeholder string   // of --yes, such as NAME
	Answers     []string // the accepted answers; messages show the first
}

// VolumeConfirmation asks for a volume's name, and also accepts its claim.
func VolumeConfirmation(v *metapb.Volume, warning string) Confirmation {
	return Confirmation{warning, "the volume's name", "NAME", []string{v.GetName(), cmp.Or(v.GetClaim().Text(), v.GetName())}}
}

// Confirm requires an accepted answer: the value of --yes, or else a line from the terminal. It reads
// no other input, because the input of a script is meant for other commands, and may never end.
func (a *App) Confirm(c Confirmation, yes string) error {
	answer := yes
	if answer == "" && process.IsTerminal(os.Stdin) && process.IsTerminal(a.Err) {
		fmt.Fprintf(a.Err, "Warning: %s. Type %s to continue: ", c.Warning, c.What)
		line, err := bufio.NewReader(os.Stdin).ReadString('\n')
		if err != nil {
			fmt.Fprintln(a.Err) // no echo has ended the line, and an error needs its own
		}
		answer = strings.TrimRight(line, "\r\n")
	}
	switch {
	case answer == "":
		return fmt.Errorf("%w: %s; no confirmation was given, so nothing was changed: to continue, add --yes %s", block.ErrPrecondition, c.Warning, c.Placeholder)
	case !slices.Contains(c.Answers, answer):
		return fmt.Errorf("%w: the confirmation must be %s, not %s: nothing was changed", block.ErrPrecondition, text.Quote(c.Answers[0]), text.Quote(answer))
	}
	return nil
}
