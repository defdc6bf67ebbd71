package cli

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	statusWidth = 100 // columns
	// Without --all, this many causes are shown in full, and so many more by their problem alone.
	causesInFull, causesInBrief = 3, 7
)

// The severities of causes and conditions.
const (
	severityWarning = "warning"
	severityError   = "error"
)

var severities = map[metapb.Condition_Severity]string{metapb.Condition_WARNING: severityWarning, metapb.Condition_ERROR: severityError}

// object is the API's key for the subject of a problem: "node NAME", "disk ID", "volume NAME", or a
// single word such as "metadata".
type object string

// nodeObject returns the key of a node.
func nodeObject(name string) object { return object("node " + name) }

// diskObject returns the key of a disk.
func diskObject(id string) object { return object("disk " + id) }

// split returns the kind, and the name or id if there is one.
func (o object) split() (kind, name string, named bool) { return strings.Cut(string(o), " ") }

// causeView is a root cause, which explains any number of conditions.
type causeView struct {
	Severity       string   `json:"severity"` // "error" or "warning"
	Kind           string   `json:"kind"`
	Object         object   `json:"object"`
	Problem        string   `json:"problem"`
	Volumes        int64    `json:"volumes"`
	BlockedVolumes int64    `json:"blocked_volumes"`
	Examples       []string `json:"examples,omitempty"`
	Activity       string   `json:"activity,omitempty"`
	SecondsLeft    *int64   `json:"seconds_left,omitempty"`
	NextStep       string   `json:"next_step"`
}

func viewCause(c *metapb.Cause) causeView {
	severity := severityWarning
	if c.GetError() {
		severity = severityError
	}
	return causeView{
		Severity: severity, Kind: c.GetKind(), Object: object(c.GetObject()), Problem: c.GetProblem(),
		Volumes: c.GetVolumes(), BlockedVolumes: c.GetBlockedVolumes(), Examples: c.GetExamples(),
		Activity: c.GetActivity(), SecondsLeft: c.SecondsLeft, NextStep: c.GetNextStep(),
	}
}

// needAttention counts the causes, or the conditions of a leader that reports no causes.
func needAttention(s statusView) string {
	n := int64(cmp.Or(len(s.Causes), len(s.Conditions)))
	return count(n, "problem") + choose(n == 1, " needs", " need") + " attention"
}

func showProblems(t *table, s statusView, all bool, diskName func(string) string) {
	if s.Healthy {
		t.line("All is well.")
		return
	}
	t.line(needAttention(s) + ":")
	for i, c := range s.Causes {
		if !all && i == causesInFull+causesInBrief {
			break
		}
		showCause(t, c, all || i < causesInFull, diskName)
	}
	switch {
	case len(s.Causes) == 0:
		showConditionLines(t, s.Conditions, diskName)
		t.line("The leader runs an older release, which does not group problems by cause.")
	case all:
		t.line("\nConditions:")
		showConditionLines(t, s.Conditions, diskName)
	case len(s.Causes) > causesInFull:
		t.line(fmt.Sprintf("`gabion status --all` shows all %d in full.", len(s.Causes)))
	}
}

// showConditionLines does not wrap, so that grep finds whole conditions.
func showConditionLines(t *table, list []conditionView, diskName func(string) string) {
	for _, c := range list {
		t.line(printable(fmt.Sprintf("  %s: %s: %s %s", strings.ToUpper(c.Severity), conditionObject(c.Object, diskName), withPeriod(c.Problem), withPeriod(c.Remedy))))
	}
}

func showCause(t *table, c causeView, full bool, diskName func(string) string) {
	heading, subject := withPeriod(c.Problem), conditionObject(c.Object, diskName)
	if !strings.HasPrefix(strings.ToLower(heading), strings.ToLower(subject)+" ") { // a disk's name is long
		heading = subject + ": " + heading
	}
	heading = strings.ToUpper(c.Severity) + ": " + heading
	if !full {
		heading, _, _ = strings.Cut(heading, " For example, ")
	}
	t.line(wrap("  ", "    ", heading))
	if !full {
		return
	}
	activity := c.Activity
	if c.SecondsLeft != nil {
		activity += fmt.Sprintf(" About %s left.", roughly(time.Duration(*c.SecondsLeft)*time.Second))
	}
	for _, part := range [][2]string{{"Affects:", affected(c)}, {"Doing:", activity}, {"Next:", withPeriod(c.NextStep)}} {
		if part[1] != "" {
			label := fmt.Sprintf("    %-9s", part[0])
			t.line(wrap(label, strings.Repeat(" ", len(label)), part[1]))
		}
	}
}

// affected describes a cause's volumes, unless the cause is about a single one that still serves.
func affected(c causeView) string {
	if kind, _, _ := c.Object.split(); c.Volumes == 0 || kind == "volume" && c.BlockedVolumes == 0 {
		return ""
	}
	names := viewAll(text.Quote, c.Examples)
	if c.Volumes > int64(len(names)) {
		names = append(names, "...")
	}
	blocked := choose(c.BlockedVolumes == 0, "none", fmt.Sprint(c.BlockedVolumes))
	return fmt.Sprintf("%s, %s blocked: %s", count(c.Volumes, "volume"), blocked, strings.Join(names, ", "))
}

// roughly formats an estimate in a single unit.
func roughly(d time.Duration) string {
	switch {
	case d < 2*time.Minute:
		return count(int64(d/time.Second), "second")
	case d < 2*time.Hour:
		return count(int64(d.Round(time.Minute)/time.Minute), "minute")
	}
	return count(int64(d.Round(time.Hour)/time.Hour), "hour")
}

// unbreakable matches a word. A command in backquotes is part of one, so that it can be copied.
var unbreakable = regexp.MustCompile("(?:`[^`]*`|\\S)+")

// wrap fills lines of statusWidth. The first begins with prefix, and the others with indent.
func wrap(prefix, indent, text string) string {
	var lines []string
	line, gap := prefix, ""
	for _, word := range unbreakable.FindAllString(printable(text), -1) {
		if gap != "" && utf8.RuneCountInString(line+gap+word) > statusWidth {
			lines, line, gap = append(lines, line), indent, ""
		}
		line, gap = line+gap+word, " "
	}
	return strings.Join(append(lines, line), "\n")
}

// printable replaces control characters, which names and servers' errors may contain, with spaces.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, text)
}
