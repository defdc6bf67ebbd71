package surface

import (
	"errors"
	"testing"
)

func TestMixedArraysCompareInAnyOrder(t *testing.T) {
	for current, broken := range map[string]bool{`[11, "a", "b"]`: false, `["a", "11"]`: true} {
		old, now := Surface{}, Surface{}
		if err := errors.Join(old.AddJSON("x", `["a", 11]`, Volatile{}), now.AddJSON("x", current, Volatile{})); err != nil {
			t.Fatal(err)
		}
		if breaks := Breaks(old, now); (len(breaks) > 0) != broken {
			t.Errorf("%s: %q", current, breaks)
		}
	}
}
