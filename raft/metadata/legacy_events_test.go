package metadata

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// TestReleasedEventMessages replays the scripts at feature level 8. The golden file has one example
// of each message that servers of that level store; it must never be regenerated.
func TestReleasedEventMessages(t *testing.T) {
	t.Parallel()
	golden, err := os.ReadFile("testdata/events_level8.golden")
	testkit.Check(t, err)
	scripts, err := filepath.Glob("testdata/*.txt")
	testkit.Check(t, err)
	queries := []string{"show", "list", "consumers", "nodes", "capacity", "history", "snapshot"}
	stored := map[string]bool{}
	for _, path := range scripts {
		s := &script{newChecked(t)}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if slices.Contains(queries, d.Cmd) {
				return d.Expected
			}
			c := s.command(d.Cmd, args{t, d})
			c.Level = min(c.Level, LevelCuts)
			for _, e := range s.apply(c).Events {
				stored[named(e.Type+": "+e.Message)] = true
			}
			return d.Expected
		})
	}
	for line := range strings.SplitSeq(strings.TrimSpace(string(golden)), "\n") {
		if !stored[line] {
			t.Errorf("no script stores this event at level 8 any more: %s", line)
		}
	}
}
