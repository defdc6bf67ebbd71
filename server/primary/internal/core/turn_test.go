package core

import "testing"

func TestOnlyBalancingAndScrubsMayBeSlow(t *testing.T) {
	out, guest := &Copy{recorded: true}, &Copy{host: new(Copy)}
	for name, c := range map[string]struct {
		step           repair
		balances, want bool
	}{
		"resync":                    {step: repair{resyncing: out}},
		"resync during balancing":   {step: repair{resyncing: out}, balances: true},
		"rebuild, drain or replica": {step: repair{resyncing: guest}},
		"check before a drop":       {step: repair{verification: new(verification)}},
		"balancing":                 {step: repair{resyncing: guest}, balances: true, want: true},
		"scrub":                     {step: repair{step: new(scrubStep)}, want: true},
	} {
		core := Core{migration: migration{plan: Move{Balances: c.balances}}}
		if got := core.mayBeSlow(&c.step); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
