package main

import (
	"os"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const valuesHeader = `package p

import (
	"context"
	"fmt"
	"os"
	"time"
)

type stop struct {
	node    string
	stopped []string
	returns bool
}

type span struct{ from, to int64 }

func check(stop) bool                                  { return true }
func cut(from, to int64, force bool) int64             { return to - from }
func pathOf(n int) string                              { return fmt.Sprint(n) }
func open(_ context.Context, _, _ string, _ [16]byte) {}
func notef(string, ...any)                             {}
func wait(time.Duration, span, float64)                {}

var _ = os.Exit
`

// Each row's statement is also compiled with its mutants.
func TestWhichValuesVary(t *testing.T) {
	rows := []struct{ statement, want string }{
		{"check(stop{node: s.node, stopped: s.stopped, returns: ok})",
			"zero: stopped: s.stopped; clear: returns: ok; set: returns: ok"},
		{"cut(a, b, true)", "zero in cut: a; swap a and b: cut; zero in cut: b; clear in cut: true"},
		{"cut(0, 1<<a, false)", "zero in cut: 1<<a; set in cut: false"},
		{"cut(a, a, a == b)", "zero in cut: a; zero in cut: a #2"},
		{"wait(time.Second, span{a, b}, 0.5)", "zero in wait: time.Second; zero in wait: span{a, b}"},
		{"_ = a+b-1 < max(b, 7)", "zero in sum: a; zero in sum: b; zero in sum: 1; zero in max: b; zero in max: 7"},
		{"_ = ok != s.returns",
			"clear in comparison: ok; set in comparison: ok; clear in comparison: s.returns; set in comparison: s.returns"},
		{"_ = d > time.Hour || d < 0", "zero in comparison: d; zero in comparison: time.Hour"},
		{"_ = map[int64]int64{a: b}", ""},
		{"open(context.TODO(), s.node, pathOf(int(cut(a, b, ok))), [16]byte{1})", ""},
		{"os.NewFile(uintptr(a), s.node).Truncate(b)", ""},
		{`notef("%d", cut(a, b, ok))`, ""},
		{`_ = fmt.Errorf("%d", max(a, b))`, ""},
	}
	source := valuesHeader
	for i, row := range rows {
		source += "func " + string(rune('A'+i)) + "(a, b int64, ok bool, s stop, d time.Duration) { " + row.statement + " }\n"
	}
	enterModule(t, "rule Values\ntests p Nothing\ncode p/values.go")
	testkit.Check(t, os.WriteFile("p/values.go", []byte(source), 0o600))
	testkit.Check(t, os.WriteFile("p/values_test.go", []byte("package p\nimport \"testing\"\nfunc TestNothing(*testing.T) {}"), 0o600))
	var out strings.Builder
	if err := run(t.Context(), []string{"-only", valueChanges}, &out); err == nil || !strings.Contains(err.Error(), "miss") {
		t.Fatal(err)
	}
	for i, row := range rows {
		var got []string
		for line := range strings.Lines(out.String()) {
			if _, name, ok := strings.Cut(line, "NOT REACHED: "+string(rune('A'+i))+": "); ok {
				got = append(got, strings.TrimSpace(name))
			}
		}
		if got := strings.Join(got, "; "); got != row.want {
			t.Errorf("%s has the mutants %q, want %q", row.statement, got, row.want)
		}
	}
}

const valueChanges = ": (zero|set|clear|swap)"

// The test sees every value but the field that the caller passes on.
func TestValuesVaryOnlyWhileActive(t *testing.T) {
	enterModule(t, "rule Values\ntests p Permit\ncode p/values.go permit")
	testkit.Check(t, os.WriteFile("p/values.go", []byte(`package p

type stop struct{ stopped, up []string }

func left(s stop, all, down int, self bool) []any { return []any{len(s.up), all - down, self} }

func permit(stopped []string, all, down int, self bool) []any {
	s := stop{stopped: stopped, up: []string{"n1"}}
	return left(s, all, down, self)
}
`), 0o600))
	testkit.Check(t, os.WriteFile("p/values_test.go", []byte(`package p

import ("fmt"; "testing")

func TestPermit(t *testing.T) {
	if fmt.Sprint(permit([]string{"n2"}, 3, 1, true)) != "[1 2 true]" {
		t.Fail()
	}
}
`), 0o600))
	const want = `p/values.go:8: SURVIVED: permit: zero: stopped: stopped
p/values.go:9: SURVIVED: permit: set in left: self
Values: 6 killed, 0 timed out, 0 harmless, 2 survived
`
	var out strings.Builder
	if err := run(t.Context(), nil, &out); err == nil || out.String() != want {
		t.Errorf("error %v, output:\n%s", err, &out)
	}
}
