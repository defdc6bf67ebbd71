package controller

import (
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// chartRule is an entry of the chart's list of parameters.
type chartRule struct{ Pattern string }

func (r chartRule) accepts(value string) bool {
	return r.Pattern == "" || regexp.MustCompile("(?i)^("+r.Pattern+")$").MatchString(strings.TrimSpace(value))
}

func chartRules(t *testing.T) (rules map[string]chartRule) {
	t.Helper()
	testkit.Check(t, yaml.Unmarshal(testkit.Must(os.ReadFile("../../deploy/helm/gabion/files/parameters.yaml")), &rules))
	return rules
}

func TestChartListsTheDriversParameters(t *testing.T) {
	want := append(strings.Split(storageClass.keys(), ", "), shortFSTypeKey)
	slices.Sort(want)
	if got := slices.Sorted(maps.Keys(chartRules(t))); !slices.Equal(got, want) {
		t.Errorf("the chart lists %q, want %q", got, want)
	}
}

// The chart refuses no value that the driver accepts. Where the driver has a list of values, the
// chart also accepts no other value.
func TestChartAgreesWithTheDriverOnValues(t *testing.T) {
	values := []string{
		"", "0", "7", " 2 ", "Yes", "OFF", "t", "F", "XFS", "btrfs", "nightly", "None", "Daily", "@daily", "@midnight", "@annually",
		"6h", "+1.5d", "2W", "1h30m", "@every 90m", "Every  2d", "30 2 * * *", "0 0 * jan-Mar sun", "CRON_TZ=UTC 0 3 * * 7", "tz=etc/gmt hourly",
	}
	for _, p := range known {
		values = append(values, p.Values...)
	}
	for key, rule := range chartRules(t) {
		p, ok := known[fold(key)]
		if !ok { // a restore parameter
			continue
		}
		for _, value := range values {
			_, valid := canonical(p, value)
			if accepted := rule.accepts(value); accepted != valid && (valid || p.Values != nil) {
				t.Errorf("%s: %q: the chart accepts it: %v; the driver: %v", key, value, accepted, valid)
			}
		}
	}
}
