package replica

import (
	"errors"
	"testing"
	"time"
)

func TestFailingVerdict(t *testing.T) {
	const s = time.Second
	type times = []time.Duration
	for name, tc := range map[string]struct {
		at    times
		lasts time.Duration // from the last failure
	}{
		"two failures":       {times{0, s}, 0},
		"a burst":            {times{0, 0, s}, shortestDoubt},
		"a long series":      {times{0, 100 * s, 300 * s}, 300 * s},
		"a very long series": {times{0, 3000 * s, 6000 * s}, failureMemory},
		"a forgotten series": {times{0, s, 2 * s, 2*s + failureMemory}, 0},
	} {
		var f failures
		for _, at := range tc.at {
			f.add(errors.New("it clicks"), at)
		}
		if end := f.last + tc.lasts; f.verdict(end) != "" || tc.lasts > 0 && f.verdict(end-1) != "it clicks" {
			t.Errorf("%s: the verdict does not end after %v", name, tc.lasts)
		}
	}
}
