package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// sampleTests declares only TestA.
const sampleTests = `package a
func TestMain(m *testing.M) {}
func TestA(t *testing.T) {}
func (suite) TestMethod(t *testing.T) {}
/*
func TestInComment(t *testing.T) {}
*/
` + "const sample = `\nfunc TestInString(t *testing.T) {}\n`\n"

func sourceWith(exceptions string) fstest.MapFS {
	return fstest.MapFS{
		exceptionsFile: {Data: []byte(exceptions)},
		"a/a_test.go":  {Data: []byte(sampleTests)},
	}
}

// tiers returns one file of results for each outcome, such as "pass:TestA".
func tiers(outcomes string) fstest.MapFS {
	results := fstest.MapFS{}
	for i, outcome := range strings.Fields(outcomes) {
		action, name, _ := strings.Cut(outcome, ":")
		event := fmt.Appendf(nil, `{"Action":%q,"Package":"%s/a","Test":%q}`, action, module, name)
		results[fmt.Sprint(i, ".json")] = &fstest.MapFile{Data: event}
	}
	return results
}

func TestCheck(t *testing.T) {
	for name, c := range map[string]struct{ outcomes, exceptions, want string }{
		"one tier runs it":   {"skip:TestA pass:TestA skip:TestA", "", ""},
		"always skipped":     {"run:TestA skip:TestA skip:TestA", "", "a TestA: every tier skips it"},
		"never selected":     {"", "", "a TestA: no tier selects it"},
		"skipped subtest":    {"pass:TestA skip:TestA/x", "# why\na TestA", "a TestA/x: every tier skips it"},
		"excused":            {"skip:TestA", "# why\na Test*", ""},
		"excused subtest":    {"pass:TestA skip:TestA/x", "# why\r\na TestA/*\r\n", ""},
		"not planned":        {"skip:TestA omit:TestA", "", ""},
		"no reason":          {"skip:TestA", "# title\n\na TestA", "skips.txt:3: want a directory"},
		"outdated exception": {"pass:TestA", "# why\nb TestA", "b has no test TestA"},
	} {
		err := check(sourceWith(c.exceptions), tiers(c.outcomes))
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
}

// This finds an outdated exception in `make test`, instead of at the end of CI.
func TestExceptionsNameTests(t *testing.T) {
	source := os.DirFS("../../..")
	_, err := readExceptions(source, testkit.Must(declarations(source)))
	testkit.Check(t, err)
}

func FuzzExceptions(f *testing.F) {
	f.Add("# why\na TestA/[\n")
	f.Fuzz(func(t *testing.T, text string) {
		exceptions, _ := readExceptions(sourceWith(text), []declaration{{test: test{"a", "TestA"}}})
		for _, e := range exceptions {
			if e.dir != "a" {
				t.Errorf("accepted %v, which names no test", e)
			}
		}
	})
}
