package main

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const root = "../../.."

var realTree = sync.OnceValue(func() tree { return testkit.Must(readTree(root)) })

func realTable() table { return newTable(realTree(), 1) }

func sourceFiles(t *testing.T) []string {
	list, err := output(root, "git", "ls-files", "--cached", "--others", "--exclude-standard")
	if err != nil {
		testkit.Unavailable(t, err.Error())
	}
	return strings.Fields(list)
}

func TestEveryPatternMatches(t *testing.T) {
	files := sourceFiles(t)
	for _, tier := range realTable() {
		for pattern := range strings.FieldsSeq(string(tier.paths + " " + tier.tests + " " + tier.quick)) {
			if !slices.ContainsFunc(files, patterns(pattern).match) {
				t.Errorf("tier %s: %s matches no file", tier.name, pattern)
			}
		}
		if (tier.tests != "" || tier.narrow != nil) && len(tier.parts) == 0 {
			t.Errorf("tier %s has no tests", tier.name)
		}
	}
	for dir := range raceCosts {
		if !slices.ContainsFunc(realTree().racePackages, func(p part) bool { return p.name == dir }) {
			t.Errorf("make race has no package %s", dir)
		}
	}
}

func TestEveryDirectorySelectsATier(t *testing.T) {
	const exempt patterns = ".ci bench docs test/sim test/lifecycle test/internal " + // tools, or in every run
		"test/kube/podnet test/hosts" // too long for CI
	tiers, seen := realTable(), map[string]bool{}
	for _, file := range sourceFiles(t) {
		dir := path.Dir(file)
		if path.Ext(file) != ".go" || strings.HasSuffix(file, "_test.go") || strings.Contains(file, "/testdata/") || seen[dir] {
			continue
		}
		seen[dir] = true
		if !exempt.match(file) && tiers.first(func(t *tier) bool { return t.covers(file) || t.tests.match(file) }) == nil {
			t.Errorf("%s selects no tier; add it to the paths of one in tiers.go", dir)
		}
	}
}

func TestEveryTierHasItsTarget(t *testing.T) {
	makefile := string(testkit.Must(os.ReadFile(path.Join(root, "Makefile"))))
	for _, j := range merge(testkit.Must(newPlan(realTable(), nil, "all", 1)).chosen, nil) {
		args := j.tier.some([]string{"x"}).args()
		rule := regexp.MustCompile(`(?m)^` + args[0] + `:.*\n(\t.*\n)*`).FindString(makefile)
		if rule == "" {
			t.Errorf("the Makefile has no target %s", args[0])
		}
		for _, arg := range args[1:] {
			if variable, _, _ := strings.Cut(arg, "="); !strings.Contains(rule, "$("+variable+")") {
				t.Errorf("make %s ignores %s", args[0], variable)
			}
		}
	}
}

func TestChangesSelect(t *testing.T) {
	tiers := realTable()
	for file, want := range map[string]string{
		"server/replica/link/conn.go":         "race:server/replica/link faults",
		"server/image/internal/chain/save.go": "race:server/image+server/image/internal/chain power",
		"internal/round/round.go":             "race:nbd+server/replica/link",
		"raft/internal/liveness/nodes.go":     "race:raft/service",
		"raft/metadata/view.go":               "race:raft/service",
		"raft/internal/diagnosis/stop.go":     "space",
		"csi/kube/eviction/guard.go":          "kube",
		"test/cluster/space_vacate_test.go":   "space:TestVacateWithoutASpare",
		"test/cluster/space_rig_test.go":      "space",
		"test/cluster/power_test.go":          "power:TestPowerOfPrimary",
		"test/kube/node/loss_test.go":         "kubelet-other:TestNodeLost",
		"test/vm/scenario/tls.go":             "vm:tls/suites vm-other:tls/load",
		"test/vm/scenario/doctor.go":          "vm:doctor",
		"test/compat/releases.txt":            "compat",
	} {
		p := testkit.Must(newPlan(tiers, history(file), "", 1))
		for word := range strings.FieldsSeq(want) {
			j, _ := tiers.parse(word, 1)
			if !slices.ContainsFunc(p.chosen, func(c choice) bool { return c.reason != spareTime && c.includes(j) }) {
				t.Errorf("%s selects %s, without %s", file, withReason(p.chosen), word)
			}
		}
	}
}

// The trailer that a failure prints repeats its job, even if every package needs the race detector.
func TestEveryNamedTierFits(t *testing.T) {
	tiers := realTable()
	for _, tier := range tiers {
		failed := tier.whole(1)
		p := testkit.Must(newPlan(tiers, history("@"+failed.String()), "race", 2))
		if !slices.ContainsFunc(p.chosen, func(c choice) bool { return c.deadline > budget && c.includes(failed) }) {
			t.Errorf("%v is not repeated:\n%v", failed, p)
		}
	}
}

func TestSpareTimeReachesEveryTier(t *testing.T) {
	tiers := realTable()
	missing := slices.Clone(tiers)
	for seed := range uint64(50) {
		for _, c := range testkit.Must(newPlan(tiers, nil, "", seed)).chosen {
			missing = slices.DeleteFunc(missing, func(t *tier) bool { return c.includes(t.whole(seed)) })
		}
	}
	if len(missing) > 0 {
		t.Errorf("never chosen: %v", missing)
	}
}

func TestTurnsNameTiers(t *testing.T) {
	_, err := newPlan(realTable(), nil, "race upgrades backups kubernetes", 1)
	testkit.Check(t, err)
}
