package blockstat

import "testing"

const oldSample = "     120        3     2000       40      300        7     6000      900        2      500      940"

func TestParse(t *testing.T) {
	want := Stat{InFlight: 2, Completed: Completed{Reads: 120, Writes: 300, ReadBytes: 2000 * 512, WrittenBytes: 6000 * 512, Millis: 940}}
	if got, err := Parse(oldSample + "\n"); err != nil || got != want {
		t.Errorf("the old format gives %+v, %v", got, err)
	}
	want.Discards, want.Flushes, want.FlushMillis = 11, 15, 16
	if got, err := Parse(oldSample + " 11 12 13 14 15 16\n"); err != nil || got != want {
		t.Errorf("the new format gives %+v, %v", got, err)
	}
	for _, stat := range []string{"", "1 2 3 4", "1 2 3 4 5 6 x 8 9 10 11"} {
		if _, err := Parse(stat); err == nil {
			t.Errorf("%q was accepted", stat)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(oldSample)
	f.Fuzz(func(t *testing.T, stat string) {
		if s, err := Parse(stat); err != nil && s != (Stat{}) {
			t.Errorf("%q gives both %+v and %v", stat, s, err)
		}
	})
}
