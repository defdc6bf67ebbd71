package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// A repeated page would not be a first write.
func TestRoundsWriteDistinctPages(t *testing.T) {
	for p, wantRuns := range map[pattern]int{uniform: 192, clustered: 12} {
		pages, runs := p.pages(64*mib, 1), 0
		for i, off := range pages {
			if i == 0 || off != pages[i-1]+pageSize {
				runs++
			}
		}
		if distinct := slices.Compact(slices.Sorted(slices.Values(pages))); len(pages) != 192 || len(distinct) != 192 || runs != wantRuns {
			t.Errorf("%s: %d writes to %d pages in %d runs", p, len(pages), len(distinct), runs)
		}
		if !slices.Equal(pages, p.pages(64*mib, 1)) || slices.Equal(pages, p.pages(64*mib, 2)) {
			t.Errorf("%s: the pages must depend on the round, and on nothing else", p)
		}
	}
}

func TestAgedCaseRuns(t *testing.T) {
	t.Parallel()
	if !canMount() {
		testkit.Unavailable(t, "counting at the devices needs root and mkfs.xfs")
	}
	binary, err := cluster.Binary(t.TempDir())
	testkit.Check(t, err)
	r := newRunner(t, "-binary", binary, "-release", binary, "-peers", "gabion,release", "-cases", "aged", "-age", "1", "-writes", "uniform")
	var out strings.Builder
	testkit.Check(t, runAged(t.Context(), r.config, r.storage, &out))
	if text := out.String(); strings.Count(text, "\ntarget ") != len(agedTargets) || !strings.Contains(text, "drain: bytes read") {
		t.Errorf("figures are missing in:\n%s", text)
	}
}
