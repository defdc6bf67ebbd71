package metadata

import "testing"

func TestAnUncommittedDeletionIsNotFinal(t *testing.T) {
	s := prepared(t, "deleted", "kept")
	s.must(remove("v1"))
	committed := s.View().Index()
	s.must(remove("v2"))
	s.Restore(s.View().WithoutTombstonesAfter(committed))
	s.recover("n1")
	for short, name := range map[string]string{"v1": "deleted", "v2": "kept"} {
		adopted := s.must(adoption(short, []byte(described(short, name, 0).Description()))).Changed
		if adopted != (name == "kept") {
			t.Errorf("volume %q: adopted %t", name, adopted)
		}
	}
}
