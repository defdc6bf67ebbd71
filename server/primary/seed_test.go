package primary

import (
	"flag"
	"math/rand/v2"
	"testing"
)

var seed = flag.Uint64("seed", 0, "repeat one random run; 0: many")

func seeds(t *testing.T, n int, f func(t *testing.T, r *rand.Rand)) {
	t.Helper()
	from, to := uint64(1), uint64(n)
	if *seed != 0 {
		from, to = *seed, *seed
	}
	for s := from; s <= to && !t.Failed(); s++ {
		f(t, rand.New(rand.NewPCG(s, 0)))
		if t.Failed() {
			t.Logf("repeat with: go test ./server/primary -run '^%s$' -seed %d", t.Name(), s)
		}
	}
}
