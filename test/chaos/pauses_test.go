package chaos

import (
	"fmt"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// pausesPage promises the longest pause for each fault. The test has no limits of its own.
const pausesPage = "../../docs/operate/failures.md"

var pauseRow = regexp.MustCompile("(?m)^\\|.*\\| (\\d+) s \\| `([a-z-]+)` \\|$")

// pauseLimits returns the manual's limit for each fault.
func pauseLimits() (map[string]time.Duration, error) {
	page, err := os.ReadFile(pausesPage)
	if err != nil {
		return nil, err
	}
	limits := map[string]time.Duration{}
	rows := pauseRow.FindAllStringSubmatch(string(page), -1)
	for _, row := range rows {
		if limits[row[2]], err = time.ParseDuration(row[1] + "s"); err != nil {
			return nil, err
		}
	}
	for _, f := range faults {
		// With a longer limit, a request could pass by waiting for the fault to end.
		if limit := limits[f.name]; limit == 0 || limit >= faultLasts {
			return nil, fmt.Errorf("%s must give the fault %s a pause of less than %v", pausesPage, f.name, faultLasts)
		}
	}
	if len(rows) != len(faults) {
		return nil, fmt.Errorf("%s has %d limits for %d faults", pausesPage, len(rows), len(faults))
	}
	return limits, nil
}

func TestManualLimitsEveryPause(t *testing.T) {
	_, err := pauseLimits()
	testkit.Check(t, err)
}
