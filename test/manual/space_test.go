package manual

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/fill"
)

func percent(fraction float64) string { return fmt.Sprintf("%.0f%%", 100*fraction) }

func TestMarksOfThePageOnSpace(t *testing.T) {
	page, margin := read(t, "docs/operate/space.md"), fmt.Sprint(100*fill.Margin, " points")
	want := []string{
		percent(fill.LowWater), percent(fill.HighWater), percent(fill.Limit), margin,
		percent(fill.HighWater - fill.Margin), percent(fill.Limit - fill.Margin), percent(fill.HighWater + fill.Margin),
		percent(fill.HighWater - fill.Margin), // for deleted volumes
	}
	if got := captures(regexp.MustCompile(`([\d.]+(?:%| points))`), page); !slices.Equal(got, want) {
		t.Errorf("the page has the percentages %q, want %q", got, want)
	}
}

// These files cannot import package fill.
func TestCopiesOfTheHighWaterMark(t *testing.T) {
	for file, want := range map[string]string{
		"deploy/helm/gabion/files/alerts.yaml":    fmt.Sprintf("/ gabion_disk_capacity_bytes ) < %v for:", 1-fill.HighWater),
		"deploy/helm/gabion/files/dashboard.json": "Above " + percent(fill.HighWater),
		"cmd/internal/web/page/space.js":          fmt.Sprintf("highWater = %v;", fill.HighWater),
	} {
		if !strings.Contains(strings.Join(strings.Fields(read(t, file)), " "), want) {
			t.Errorf("%s does not say %q", file, want)
		}
	}
}
