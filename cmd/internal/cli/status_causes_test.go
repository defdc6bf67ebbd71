package cli

import (
	"fmt"
	"strings"
	"testing"
	"unicode"
)

func problemsText(t *testing.T, s statusView, all bool) string {
	t.Helper()
	var out strings.Builder
	if err := newApp(&out, &out).print(s, func(t *table) { showProblems(t, s, all, nil) }); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func TestStatusShowsACause(t *testing.T) {
	left := int64(571)
	got := problemsText(t, statusView{Causes: []causeView{{
		Severity: "error", Object: "node n3", Problem: "The node is down.", Volumes: 1000, BlockedVolumes: 2, Examples: []string{"a", "b c"},
		Activity: "Waiting.", SecondsLeft: &left,
		NextStep: "Start `gabion server` on it, or check its log and network. If it will not return, `gabion node drain n3` rebuilds them now.",
	}}}, false)
	want := "1 problem needs attention:\n" +
		"  ERROR: node n3: The node is down.\n" +
		"    Affects: 1000 volumes, 2 blocked: a, \"b c\", ...\n" +
		"    Doing:   Waiting. About 10 minutes left.\n" +
		"    Next:    Start `gabion server` on it, or check its log and network. If it will not return,\n" +
		"             `gabion node drain n3` rebuilds them now.\n"
	if got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestStatusOfManyCausesIsShort(t *testing.T) {
	s := statusView{Conditions: []conditionView{{Severity: "warning", Object: "volume v", Problem: "It is degraded"}}}
	for i := range 50 {
		s.Causes = append(s.Causes, causeView{Severity: "warning", Object: nodeObject(fmt.Sprint("n", i)), Problem: "Wrong.", NextStep: "Fix it."})
	}
	if got := problemsText(t, s, false); strings.Count(got, "\n") > 15 || !strings.Contains(got, "--all` shows all 50") || strings.Contains(got, "degraded") {
		t.Errorf("by default:\n%s", got)
	}
	if got := problemsText(t, s, true); strings.Count(got, "Fix it.") != 50 || !strings.Contains(got, "  WARNING: volume v: It is degraded.") {
		t.Errorf("with --all:\n%s", got)
	}
}

func TestStatusOfAnOlderLeader(t *testing.T) {
	s := statusView{Conditions: []conditionView{{Severity: "error", Object: "node n3", Problem: "The node is down.", Remedy: "Start it."}}}
	if got := problemsText(t, s, false); !strings.HasPrefix(got, "1 problem needs attention:\n  ERROR: node n3: The node is down. Start it.\n") || !strings.Contains(got, "older release") {
		t.Errorf("got:\n%s", got)
	}
}

func FuzzWrap(f *testing.F) {
	f.Add("volume \x1b[2J\tx\n`gabion node drain n3`, and an odd ` " + strings.Repeat("wörd ", 60))
	f.Fuzz(func(t *testing.T, text string) {
		got := wrap("> ", "  ", text)
		if strings.ContainsFunc(got, func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }) {
			t.Errorf("a control character is left in %q", got)
		}
		if a, b := strings.Fields(got[1:]), strings.Fields(printable(text)); strings.Join(a, " ") != strings.Join(b, " ") {
			t.Errorf("%q became %q", text, got)
		}
	})
}
