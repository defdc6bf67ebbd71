package fault

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

func TestArmedPredictsHit(t *testing.T) {
	var s *Set
	expect := func(when, point, detail string, want bool) {
		t.Helper()
		armed := s.Armed(point, detail)
		if err := s.Hit(point, detail); armed != want || errors.Is(err, block.ErrIO) != want {
			t.Errorf("%s: Armed is %v, and Hit returns %v", when, armed, err)
		}
	}
	read, write := faultpoint.DiskRead, faultpoint.DiskWrite
	expect("without a set", read, "a", false)
	s = new(Set)
	expect("without rules", read, "a", false)
	once, always := Rule{Point: read, Match: "a", Error: "io", Count: 1}, Rule{Point: write, Error: "io"}
	if err := errors.Join(s.Arm(once), s.Arm(always)); err != nil {
		t.Fatal(err)
	}
	expect("at another point", faultpoint.DiskSync, "a", false)
	expect("for another volume", read, "b", false)
	expect("with a matching rule", read, "a", true)
	expect("after the rule's last hit", read, "a", false)
	s.Clear(read)
	expect("after clearing another point", write, "b", true)
	s.Clear("")
	expect("after clearing all points", write, "b", false)
}
