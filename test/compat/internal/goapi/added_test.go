package goapi

import (
	"slices"
	"testing"
)

func TestAddedSeesThroughAliases(t *testing.T) {
	released := module(t, "primary", declarations)
	current := module(t,
		"internal/core", declarations+"func (*Core) Leaked() {}\nfunc (base) Inherited() {}\nfunc Hidden() {}",
		"primary", facade+"type Fresh struct{ Member int }\nfunc ProtoInit() {}\nfunc private() {}")
	want := []string{"primary.Core.Inherited", "primary.Core.Leaked", "primary.Fresh"}
	if got := Added(released, current); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestEveryNameNeedsAReason(t *testing.T) {
	if got, err := ParseReasons("# Two\n# lines.\na.B a.C\n"); err != nil || len(got) != 2 || got["a.C"] != "Two lines." {
		t.Errorf("got %q, %v", got, err)
	}
	if _, err := ParseReasons("# For B.\na.B\n\na.C\n"); err == nil {
		t.Error("a name without a reason is accepted")
	}
}

func FuzzParseReasons(f *testing.F) {
	f.Add("# Why.\na.B\n\n#\na.C")
	f.Fuzz(func(t *testing.T, text string) {
		reasons, _ := ParseReasons(text)
		for name, reason := range reasons {
			if reason == "" {
				t.Errorf("%q has no reason", name)
			}
		}
	})
}
