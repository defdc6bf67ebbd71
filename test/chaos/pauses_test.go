package chaos

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// pausesPage gives the typical and the longest pause for each fault. The test has no figures of its own.
const pausesPage = "../../docs/operate/failures.md"

var pauseRow = regexp.MustCompile("(?m)^\\|.*\\| (?:under )?([\\d.]+) s \\| (\\d+) s \\| `([a-z-]+)` \\|$")

// promise is a row of the manual's table. A fault's pause is the time of its slowest request.
type promise struct{ typical, limit time.Duration }

const (
	// tolerance is the factor by which a median may exceed the typical pause. It allows for a busy
	// machine, but not for a tenfold regression.
	tolerance = 5
	// attempts limits the consecutive runs of a fault. At least three of them must be too slow to fail
	// it, so two stalls of the machine do not.
	attempts = 4
)

// readPromises returns the manual's figures for each fault.
func readPromises() (map[string]promise, error) {
	page, err := os.ReadFile(pausesPage)
	if err != nil {
		return nil, err
	}
	promises := map[string]promise{}
	rows := pauseRow.FindAllStringSubmatch(string(page), -1)
	for _, row := range rows {
		var p promise
		if p.typical, err = time.ParseDuration(row[1] + "s"); err != nil {
			return nil, err
		}
		if p.limit, err = time.ParseDuration(row[2] + "s"); err != nil {
			return nil, err
		}
		promises[row[3]] = p
	}
	for _, f := range faults {
		// With a longer limit, a request could pass by waiting for the fault to end.
		if p := promises[f.name]; p.typical == 0 || p.typical >= p.limit || p.limit >= faultLasts {
			return nil, fmt.Errorf("%s must give the fault %s a typical pause, and a higher limit of less than %v",
				pausesPage, f.name, faultLasts)
		}
	}
	if len(rows) != len(faults) {
		return nil, fmt.Errorf("%s has %d limits for %d faults", pausesPage, len(rows), len(faults))
	}
	return promises, nil
}

// median returns the middle pause, or the shorter of the two in the middle.
func median(pauses []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(pauses))[(len(pauses)-1)/2]
}

// measure injects a fault, and appends its pause to the fault's earlier ones. While their median is
// too long, it repeats the fault.
func (p promise) measure(pauses []time.Duration, inject func() time.Duration) ([]time.Duration, error) {
	for range attempts {
		if pauses = append(pauses, inject()); median(pauses) <= tolerance*p.typical {
			return pauses, nil
		}
	}
	return pauses, fmt.Errorf("the median of the pauses %v is more than %d times the manual's typical %v",
		pauses, tolerance, p.typical)
}

func TestManualLimitsEveryPause(t *testing.T) {
	_, err := readPromises()
	testkit.Check(t, err)
}

func TestMedianPause(t *testing.T) {
	const s = time.Second
	type pauses = []time.Duration
	for name, c := range map[string]struct {
		earlier, next pauses
		fails         bool
	}{
		"typical":                    {next: pauses{s}},
		"a busy machine":             {next: pauses{5 * s}},
		"one stall":                  {next: pauses{17 * s, s}},
		"two stalls":                 {next: pauses{17 * s, 9 * s, s, s}},
		"tenfold":                    {next: pauses{10 * s, 10 * s, 10 * s, 10 * s}, fails: true},
		"tenfold of a shorter pause": {next: pauses{6 * s, 7 * s, 6 * s, 7 * s}, fails: true},
		"tenfold most of the time":   {next: pauses{10 * s, 10 * s, s, 10 * s}, fails: true},
		"an outlier in a long run":   {earlier: pauses{s, s}, next: pauses{17 * s}},
		"a long run recovers":        {earlier: pauses{s, 9 * s}, next: pauses{9 * s, s}},
		"a long run degrades":        {earlier: pauses{s, 9 * s}, next: pauses{9 * s, 9 * s, 9 * s, 9 * s}, fails: true},
	} {
		injected := 0
		_, err := promise{typical: s}.measure(c.earlier, func() time.Duration {
			injected++
			return c.next[min(injected, len(c.next))-1]
		})
		if (err != nil) != c.fails || injected != len(c.next) {
			t.Errorf("%s: after %d faults: %v", name, injected, err)
		}
	}
}

func TestShortRunMeasuresCrashAndTimeout(t *testing.T) {
	for seed := range uint64(200) {
		var names []string
		for _, f := range testkit.Must(schedule(seed, "", 2*time.Minute)) {
			names = append(names, f.name)
		}
		for _, kind := range pauseKinds {
			if !slices.ContainsFunc(names, func(name string) bool { return slices.Contains(kind, name) }) {
				t.Errorf("seed %d has %v, and none of %v", seed, names, kind)
			}
		}
	}
	if plan := testkit.Must(schedule(1, "full-data", time.Minute)); len(plan) != 1 {
		t.Errorf("one named fault became %d", len(plan))
	}
}
