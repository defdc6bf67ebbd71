package conformance

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// result is the outcome of one test in Ginkgo's JSON report.
type result struct {
	ContainerHierarchyTexts []string
	LeafNodeLocation        struct{ FileName string }
	LeafNodeText            string
	State                   string
	Failure                 struct{ Message string } // also the reason of a skip
}

func (r result) name() string {
	return strings.Join(append(slices.Clone(r.ContainerHierarchyTexts), r.LeafNodeText), " ")
}

func readReport(path string) ([]result, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	var suites []struct{ SpecReports []result }
	if err := json.Unmarshal(b, &suites); err != nil || len(suites) != 1 {
		return nil, errors.Join(err, fmt.Errorf("%s does not hold one suite's report", path))
	}
	// The suite's packages also register tests of Kubernetes itself.
	return slices.DeleteFunc(suites[0].SpecReports, func(r result) bool { return !strings.HasPrefix(r.name(), "External Storage") }), nil
}

// skipReason is an accepted reason to skip a test. Its pattern matches "NAME: MESSAGE".
type skipReason struct {
	text    string
	pattern *regexp.Regexp
}

// skipReasons are all accepted reasons; the first match counts.
var skipReasons = []skipReason{
	{"Windows", regexp.MustCompile(`\[Feature:Windows\]`)},
	{"SSH to a node", regexp.MustCompile(`: No SSH Key`)},
	{"Volume types that the suite has only for in-tree drivers", regexp.MustCompile(`volume type "(InlineVolume|PreprovisionedPV)"`)},
	{"Not claimed: CSI inline volumes", regexp.MustCompile(`volume type "CSIInlineVolume"`)},
	{"Not deployed: the SnapshotMetadata sidecar", regexp.MustCompile(`(?i)does not support snapshot ?metadata`)},
	{"Not claimed: ext3", regexp.MustCompile(`doesn't support ext3`)},
	{"Combinations that the suite excludes for every driver", regexp.MustCompile(strings.Join([]string{
		`raw block volumes cannot be read-only`,
		`Filesystem volume case should be covered by block volume case`,
		`does not support read only raw block volumes`,
		`Block volumes do not support mount options`,
		`Test for Block volumes is not implemented`,
		`Test is not valid for Block volume mode`,
		`skipping multiple PV mount test for block mode`,
		`volume type "\w+" is (not )?ephemeral`,
		`Multiple generic ephemeral volumes with immediate binding`,
		`Suite "volumeLimits" does not support GenericEphemeralVolume`,
		`\(filesystem volmode\)\] multiVolume .* does not support snapshots`, // the pattern has no snapshot type
	}, "|"))},
}

// summarize returns the counts as a Markdown table, and an error that names each test that failed
// or was skipped for another reason than those above. A focused run also skips without a reason.
func summarize(results []result, focused bool) (string, error) {
	var passed, failed int
	var problems []error
	skipped := make([]int, len(skipReasons))
	for _, r := range results {
		reason := slices.IndexFunc(skipReasons, func(s skipReason) bool { return s.pattern.MatchString(r.name() + ": " + r.Failure.Message) })
		switch {
		case r.State == "passed":
			passed++
		case r.State == "skipped" && focused && r.Failure.Message == "":
		case r.State == "skipped" && reason >= 0:
			skipped[reason]++
		default:
			failed++
			problems = append(problems, fmt.Errorf("%s: %s: %.300s", r.State, r.name(), r.Failure.Message))
		}
	}
	if passed == 0 {
		problems = append(problems, errors.New("no test passed"))
	}
	var table strings.Builder
	fmt.Fprintf(&table, "| Result | Tests |\n|---|---|\n| Passed | %d |\n| Failed | %d |\n", passed, failed)
	for i, reason := range skipReasons {
		fmt.Fprintf(&table, "| Skipped. %s | %d |\n", reason.text, skipped[i])
	}
	return table.String(), errors.Join(problems...)
}

func TestOnlyAcceptedSkipsPass(t *testing.T) {
	outcome := func(state, message string) result {
		r := result{LeafNodeText: "the test", State: state}
		r.Failure.Message = message
		return r
	}
	for _, c := range []struct {
		other             result
		focused, accepted bool
	}{
		{other: outcome("skipped", "No SSH Key for provider skeleton"), accepted: true},
		{other: outcome("skipped", ""), focused: true, accepted: true},
		{other: outcome("skipped", "")},
		{other: outcome("skipped", "Not enough topologies in cluster"), focused: true},
		{other: outcome("failed", "No SSH Key for provider skeleton")},
		{other: outcome("timedout", "")},
	} {
		table, err := summarize([]result{outcome("passed", ""), c.other}, c.focused)
		if (err == nil) != c.accepted || strings.Contains(table, "| Failed | 0 |") != c.accepted {
			t.Errorf("%+v: %v\n%s", c, err, table)
		}
	}
	if _, err := summarize(nil, true); err == nil {
		t.Error("a run without tests passed")
	}
}
