package cli

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/server/block"
)

// print writes v as JSON, or the table that fill produces.
//
// Scripts rely on the JSON: names are snake_case and never change their meaning, sizes are in
// bytes, times are RFC 3339, and absent values are omitted.
func (a *app) print(v any, fill func(*table)) error {
	if a.wantsJSON() {
		return writeJSON(a.out, v, "  ")
	}
	t := table{tabwriter.NewWriter(a.out, 0, 8, 2, ' ', 0)}
	fill(&t)
	return t.w.Flush()
}

// printLine writes v as JSON, or else one line.
func (a *app) printLine(v any, line string) error {
	return a.print(v, func(t *table) { t.line(line) })
}

// wantsJSON reports whether -o json is in effect.
func (a *app) wantsJSON() bool { return a.output == "json" }

// notice prints a remark on standard error, at most once.
func (a *app) notice(text string) {
	if !slices.Contains(a.noticed, text) {
		a.noticed = append(a.noticed, text)
		fmt.Fprintln(a.err, "gabion:", text)
	}
}

// confirmName requires the name of a "volume" or "node", from --yes or from a prompt that starts
// with the warning.
func (a *app) confirmName(in io.Reader, yes, kind, name, warning string) error {
	answer, err := a.confirmation(in, yes, "NAME", warning+"Type the "+kind+"'s name to continue:")
	if err == nil && answer != name {
		return fmt.Errorf("%w: the %s's name is %s, not %s: nothing was changed", block.ErrPrecondition, kind, text.Quote(name), text.Quote(answer))
	}
	return err
}

// confirmation returns the value of --yes, or else asks for one. Without an answer, it recommends
// --yes with the placeholder.
func (a *app) confirmation(in io.Reader, yes, placeholder, question string) (string, error) {
	if yes != "" {
		return yes, nil
	}
	if answer, ok := a.prompt(in, question); ok {
		return answer, nil
	}
	return "", fmt.Errorf("%w: no confirmation was entered, so nothing was changed: in scripts, use --yes %s", block.ErrPrecondition, placeholder)
}

// prompt asks on standard error, and reads one line. It reports whether there was an answer.
func (a *app) prompt(in io.Reader, question string) (answer string, ok bool) {
	fmt.Fprint(a.err, question, " ")
	line, err := bufio.NewReader(in).ReadString('\n')
	if f, _ := in.(*os.File); err != nil || f == nil || !process.IsTerminal(f) || !process.IsTerminal(a.err) {
		fmt.Fprintln(a.err) // no echo has ended the line, and an error needs its own
	}
	return strings.TrimRight(line, "\r\n"), err == nil || line != ""
}

func writeJSON(w io.Writer, v any, indent string) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", indent)
	return e.Encode(v)
}

// table is text in columns.
type table struct{ w *tabwriter.Writer }

// row writes one line; an empty cell becomes a dash, so that columns can be counted.
func (t *table) row(cells ...string) {
	for i, c := range cells {
		if c == "" {
			cells[i] = "-"
		}
	}
	_, _ = io.WriteString(t.w, strings.Join(cells, "\t")+"\n") // reported by Flush
}

// unixTime converts the API's Unix nanoseconds. 0 becomes the zero time.
func unixTime(ns int64) time.Time {
	if ns == 0 {
		return time.Time{}
	}
	return time.Unix(0, ns).UTC()
}

// localTime formats a time for a table. The zero time is empty.
func localTime(t time.Time) string { return choose(t.IsZero(), "", t.Local().Format(time.DateTime)) }

// age returns the time since t in a single unit, such as 5m or 3d.
func age(t time.Time) string {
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

// line writes text that belongs to no column.
func (t *table) line(text string) { _, _ = io.WriteString(t.w, text+"\n") }

func choose(b bool, yes, no string) string {
	if b {
		return yes
	}
	return no
}

// count returns a number with a regular noun, such as "1 extent" or "2 extents".
func count(n int64, noun string) string {
	return fmt.Sprintf("%d %s%s", n, noun, choose(n == 1, "", "s"))
}
