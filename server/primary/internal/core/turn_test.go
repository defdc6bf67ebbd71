package core

import "testing"

func TestOnlyMigrationsOfSafeDataMayBeSlow(t *testing.T) {
	in := &Copy{state: replicaLive, recorded: true, reconciled: 1, membership: Membership{In: true}}
	out, guest := &Copy{recorded: true}, &Copy{host: new(Copy)}
	for name, c := range map[string]struct {
		replicas []*Copy // the last is the target
		want     bool
	}{
		"resync":                        {[]*Copy{in, in, out}, false},
		"drain of a single replica":     {[]*Copy{in, guest}, true},
		"rebuild from two replicas":     {[]*Copy{in, in, out, guest}, true},
		"rebuild from the last replica": {[]*Copy{in, out, guest}, false},
	} {
		m := repair{resyncing: c.replicas[len(c.replicas)-1]}
		if got := m.mayBeSlow(&replicaSet{replicas: c.replicas}); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
