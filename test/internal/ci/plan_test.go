package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// smallTable has room for two of the tiers a, b and c, or for d.
func smallTable() table {
	tiers := table{
		{name: "lint", stage: background, cost: 30, always: true},
		{name: "race", stage: alone, cost: 5000, each: 10, narrow: byPackage, onEveryChange: true,
			parts: []part{{name: "locks", files: "locks"}, {name: "huge", files: "huge", cost: 4000}}},
		{name: "a", stage: alone, cost: 1000, paths: "a all docs", tests: "test/vm"},
		{name: "b", stage: alone, cost: 1000, paths: "b all", tests: "test/b"},
		{name: "c", stage: idle, cost: 1000, each: 50, narrow: byTest, paths: "c all docs/concepts.md", tests: "test/c"},
		{name: "d", stage: idle, cost: 1000, paths: "d", needs: &tier{name: "build", cost: 1000}},
	}
	tiers.assign([]declaration{
		{test{"test/b", "TestB"}, "test/b/b_test.go"},
		{test{"test/c", "TestX"}, "test/c/x_test.go"},
		{test{"test/c", "TestY"}, "test/c/y_test.go"},
	})
	return tiers
}

// history parses commits, the newest first, such as "file @tier; file".
func history(text string) (commits []commit) {
	for words := range strings.SplitSeq(text, ";") {
		c := commit{hash: "abc1234"}
		for word := range strings.FieldsSeq(words) {
			if name, ok := strings.CutPrefix(word, "@"); ok {
				c.tiers = append(c.tiers, name)
			} else {
				c.files = append(c.files, word)
			}
		}
		commits = append(commits, c)
	}
	return commits
}

func withReason(choices []choice) string {
	var names []string
	for _, c := range choices {
		if c.reason != spareTime {
			names = append(names, c.job.String())
		}
	}
	return strings.Join(names, " ")
}

func TestPlan(t *testing.T) {
	for name, c := range map[string]struct{ history, turns, chosen, unfit string }{
		"code":                        {"b/x/y.go", "", "lint b", ""},
		"code of an older commit":     {"other; b/x.go", "", "lint b", ""},
		"a similar directory":         {"bb/x.go", "", "lint", ""},
		"unit tests and documents":    {"a/x_test.go a/testdata/x docs/README.md test/vm/README.md", "", "lint", ""},
		"a document that a tier uses": {"docs/concepts.md", "", "lint c", ""},
		"too much":                    {"all/x.go", "", "lint a b", "c"},
		"more votes first":            {"all/x.go c/x.go", "", "lint c a", "b"},
		"a file votes once":           {"a/x.go; a/x.go; b/x.go b/y.go", "", "lint b a", ""},
		"a test before code":          {"all/x.go test/c/y_test.go", "", "lint c:TestY a b", "c"},
		"a test of an undivided tier": {"all/x.go test/b/b_test.go", "", "lint b a", "c"},
		"a helper after a test":       {"a/x.go test/c/rig_test.go test/b/b_test.go", "", "lint b c", "a"},
		"a trailer before a test":     {"all/x.go test/b/b_test.go; @c", "", "lint c b", "a"},
		"the newest trailer first":    {"@c; @b; @a", "", "lint c b", "a"},
		"a trailer with a test":       {"@c:TestY", "", "lint c:TestY", ""},
		"a renamed test":              {"@c:TestY+TestGone", "", "lint c", ""},
		"a typo":                      {"@typo @b", "", "lint b", ""},
		"a prerequisite counts":       {"@a d/x.go", "", "lint a", "d"},
		"concurrent code":             {"locks/x.go @a", "", "lint race:locks a", ""},
		"race regardless of time":     {"huge/x.go @a", "", "lint race:huge", "a"},
		"turns regardless of time":    {"@a", "all", "lint race a b c d", ""},
	} {
		for seed := range uint64(8) {
			p := testkit.Must(newPlan(smallTable(), history(c.history), c.turns, seed))
			if chosen, unfit := withReason(p.chosen), withReason(p.unfit); chosen != c.chosen || unfit != c.unfit {
				t.Errorf("%s, seed %d: chose %q and not %q, want %q and not %q", name, seed, chosen, unfit, c.chosen, c.unfit)
			}
		}
	}
}

func TestPlanExplainsItself(t *testing.T) {
	text := fmt.Sprint(testkit.Must(newPlan(smallTable(), history("@typo @b all/x.go test/c/x_test.go"), "", 1)))
	for _, want := range []string{
		`abc1234 names "typo"`, "b named by abc1234", "Did not fit: c covers all/x.go", `make c SCENARIO='TestX\b'`,
	} {
		if !strings.Contains(strings.Join(strings.Fields(text), " "), want) {
			t.Errorf("no %q in:\n%s", want, text)
		}
	}
}

func TestUnknownTurnIsRefused(t *testing.T) {
	if _, err := newPlan(smallTable(), nil, "a typo", 1); err == nil {
		t.Error("no error")
	}
}
