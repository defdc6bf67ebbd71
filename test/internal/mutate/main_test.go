package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const sample = `package p

func purge(age int, held bool, remove func() error) error {
	if age > 7 && !held {
		return remove()
	}
	return nil
}

func count(kind int, n *int) {
	switch kind {
	case 1:
		*n++
	}
}
`

const sampleTest = `package p

import "testing"

func TestPurge(t *testing.T) {
	for age, want := range map[int]bool{1: false, 9: true} {
		removed := false
		if purge(age, false, func() error { removed = true; return nil }); removed != want {
			t.Fail()
		}
	}
}

func TestBroken(t *testing.T) { t.Fail() }
`

func enterModule(t *testing.T, list string) {
	t.Chdir(t.TempDir())
	for path, text := range map[string]string{
		"go.mod": "module sample\ngo 1.26\n", "p/p.go": sample, "p/p_test.go": sampleTest, "test/mutation/p.txt": list,
	} {
		testkit.Check(t, os.MkdirAll(filepath.Dir(path), 0o700))
		testkit.Check(t, os.WriteFile(path, []byte(text), 0o600))
	}
}

func TestSurvivorsFailTheRun(t *testing.T) {
	enterModule(t, "rule Purging\ntests p Purge\ncode p/p.go\nharmless purge: use >=: age > 7\nbecause no age is 7")
	const want = `p/p.go:4: killed in TestPurge: purge: false: age > 7 && !held
p/p.go:4: killed in TestPurge: purge: true: age > 7
p/p.go:4: SURVIVED: purge: true: !held
p/p.go:4: harmless: purge: use >=: age > 7
p/p.go:5: killed in TestPurge: purge: nil: remove()
p/p.go:12: NOT REACHED: count: skip case: 1
p/p.go:13: NOT REACHED: count: remove: *n++
Purging: 3 killed, 0 timed out, 1 harmless, 3 survived
`
	var out strings.Builder
	if err := run(t.Context(), []string{"-v", "./p"}, &out); err == nil || out.String() != want {
		t.Errorf("error %v, output:\n%s", err, &out)
	}
}

func TestRulesShareAFile(t *testing.T) {
	enterModule(t, "rule Counting\ntests p Purge\ncode p/p.go count\nrule Purging\ntests p Purge\ncode p/p.go purge")
	const counting, purging = "Counting: 0 killed, 0 timed out, 0 harmless, 2 survived\n", "Purging: 3 killed, 0 timed out, 0 harmless, 2 survived\n"
	for rules, both := range map[string]bool{"p.txt": true, "^Purg": false} {
		var out strings.Builder
		err := run(t.Context(), []string{"-rules", rules}, &out)
		if err == nil || !strings.HasSuffix(out.String(), purging) || strings.Contains(out.String(), counting) != both {
			t.Errorf("-rules %s: error %v, output:\n%s", rules, err, &out)
		}
	}
}

func TestInvalidProofsFail(t *testing.T) {
	for want, list := range map[string]string{
		"fails without a mutant": "tests p Broken\ncode p/p.go",
		"nothing to mutate":      "tests p Purge",
		"has no \"renamed\"":     "code p/p.go renamed",
		"has no \"purge: old\"":  "code p/p.go\nharmless purge: old\nbecause it was",
		"needs a reason":         "code p/p.go\nharmless purge: true: !held",
		"unexpected line":        "test p Purge",
	} {
		t.Run(want, func(t *testing.T) {
			enterModule(t, "rule Purging\n"+list)
			if err := run(t.Context(), nil, t.Output()); err == nil || !strings.Contains(err.Error(), want) {
				t.Error(err)
			}
		})
	}
}

func TestRecordedRulesMatchTheCode(t *testing.T) {
	t.Chdir("../../..")
	rules := testkit.Must(recordedRules())
	loaded := testkit.Must(load(t.Context(), rules))
	all, _ := plantRules(loaded, rules)
	for _, r := range rules {
		if _, err := r.mutants(loaded, all); err != nil {
			t.Error(err)
		}
	}
}
