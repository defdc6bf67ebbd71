package core

import "testing"

func TestOnlyBalancingAndScrubsMayBeSlow(t *testing.T) {
	out, guest := &Replica{recorded: true}, &Replica{host: new(Replica)}
	for name, c := range map[string]struct {
		step           *repair
		balances, want bool
	}{
		"resync":                    {step: resyncRepair(0, 1, out, nil)},
		"resync during balancing":   {step: resyncRepair(0, 1, out, nil), balances: true},
		"rebuild, drain or replica": {step: resyncRepair(0, 1, guest, nil)},
		"check before a drop":       {step: dropRepair(0, 1, out, new(verification))},
		"balancing":                 {step: resyncRepair(0, 1, guest, nil), balances: true, want: true},
		"scrub":                     {step: scrubRepair(0, 1, new(scrubStep)), want: true},
	} {
		core := Core{migration: migration{plan: Move{Balances: c.balances}}}
		if got := core.mayBeSlow(c.step); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
