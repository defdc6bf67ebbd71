package monitor

import (
	"fmt"
	"strings"
	"testing"
	"unicode"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func problemsText(t *testing.T, s view.Status, all bool) string {
	t.Helper()
	var out strings.Builder
	testkit.Check(t, (&app.App{Out: &out, Err: &out}).Print(s, func(t *app.Table) { showProblems(t, s, all, nil) }))
	return out.String()
}

func TestStatusShowsACause(t *testing.T) {
	left := int64(571)
	got := problemsText(t, view.Status{Causes: []view.Cause{{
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
	s := view.Status{Conditions: []view.Condition{{Severity: "warning", Object: "volume v", Problem: "It is degraded"}}}
	for i := range 50 {
		s.Causes = append(s.Causes, view.Cause{Severity: "warning", Object: view.NodeObject(fmt.Sprint("n", i)), Problem: "Wrong.", NextStep: "Fix it."})
	}
	if got := problemsText(t, s, false); strings.Count(got, "\n") > 15 || !strings.Contains(got, "--all` shows all 50") || strings.Contains(got, "degraded") {
		t.Errorf("by default:\n%s", got)
	}
	if got := problemsText(t, s, true); strings.Count(got, "Fix it.") != 50 || !strings.Contains(got, "  WARNING: volume v: It is degraded.") {
		t.Errorf("with --all:\n%s", got)
	}
}

func FuzzWrap(f *testing.F) {
	f.Add("volume \x1b[2J\tx\n`gabion node drain n3`, and an odd ` " + strings.Repeat("wörd ", 60))
	f.Fuzz(func(t *testing.T, text string) {
		got := wrap("> ", "  ", text)
		if strings.ContainsFunc(got, func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }) {
			t.Errorf("a control character is left in %q", got)
		}
		if a, b := strings.Fields(got[1:]), strings.Fields(app.Printable(text)); strings.Join(a, " ") != strings.Join(b, " ") {
			t.Errorf("%q became %q", text, got)
		}
	})
}

// One 64 GiB volume with three replicas must not read as "1 of 192GiB".
func TestStatusSeparatesVolumeCountFromProvisionedSize(t *testing.T) {
	var out strings.Builder
	s := view.Status{Volumes: 1, ProvisionedSize: 3 * 64 << 30}
	err := (&app.App{Out: &out, Err: &out}).Print(s, func(t *app.Table) { showStatus(t, s) })
	if want := "1 (0 attached), 192GiB provisioned counting all replicas\n"; err != nil || !strings.Contains(out.String(), want) {
		t.Errorf("%v\n%s", err, &out)
	}
}

func TestStatusShowsClaims(t *testing.T) {
	claims := map[string]string{"pvc-1": "shop/orders"}
	s := view.StatusOf(&metapb.GetStatusResponse{Causes: []*metapb.Cause{
		{Object: "node n3", Problem: "Down", Volumes: 3, Snapshots: 2, Examples: []string{"pvc-1", "s"}, Claims: claims},
		{Object: "volume pvc-1", Problem: "Damaged", Volumes: 1, Claims: claims},
	}})
	s.Conditions = []view.Condition{{Object: "volume pvc-2", Claim: "shop/cart", Problem: "Degraded"}}
	got := problemsText(t, s, true)
	for _, want := range []string{
		"1 volume and 2 snapshots, none blocked: shop/orders (pvc-1), s, ...",
		"volume shop/orders (pvc-1): Damaged", "volume shop/cart (pvc-2): Degraded",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in:\n%s", want, got)
		}
	}
}
