package manual

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

var (
	// varying matches what differs between two runs of a command: ids, times, paths and ages.
	varying = regexp.MustCompile(`\b[0-9a-f]{8,}(-[0-9a-f]+)*\b|\d{4}-\d\d-\d\d \d\d:\d\d:\d\d|/\S+|\b\d+s\b`)
	// overhead matches the part of a size that depends on the disks' file system.
	overhead = regexp.MustCompile(`\.\d+(MiB)|[\d.]+(KiB)`)
)

func stableWords(text string) []string {
	return strings.Fields(overhead.ReplaceAllString(varying.ReplaceAllString(text, "…"), "$1$2"))
}

// showsOutput repeats a command until it prints what a page shows for it. The page may wrap lines.
func showsOutput(ctx context.Context, t *testing.T, page, command string) {
	t.Helper()
	_, rest, found := strings.Cut(read(t, page), "$ "+command+"\n")
	if !found {
		t.Fatalf("%s shows no output of %s", page, command)
	}
	want, _, _ := strings.Cut(rest, "```")
	testkit.Succeeds(t, 30*time.Second, func() error {
		got, err := shell(ctx, command).CombinedOutput()
		if err != nil || !slices.Equal(stableWords(string(got)), stableWords(want)) {
			return fmt.Errorf("$ %s (%v)\n%s\n%s shows:\n%s", command, err, got, page, want)
		}
		return nil
	})
}

// writeNoise writes a file of incompressible data. The seed is fixed, because sizes in the output
// depend on the data: a backup does not count the zeros at the end of each MiB.
func writeNoise(t *testing.T, path string, size int, seed byte) {
	t.Helper()
	data := make([]byte, size)
	testkit.Must(rand.NewChaCha8([32]byte{seed}).Read(data))
	testkit.Check(t, os.WriteFile(path, data, 0o600))
}

// startWithVolume starts three servers, points the CLI to the first, and creates the volume db with
// 8 MiB of data. Scripts run in the returned directory.
func startWithVolume(t *testing.T) (c *rig.Cluster, dir string) {
	t.Helper()
	installGabion(t)
	dir = t.TempDir()
	c = rig.Start(t, rig.Spec{Binary: testkit.Must(binary())})
	t.Setenv("GABION_SERVER", c.Servers[0].MetadataAddress())
	t.Setenv("XDG_CONFIG_HOME", filepath.Join(dir, "config"))
	writeNoise(t, filepath.Join(dir, "db.img"), 8<<20, 1)
	run(t, dir, "gabion volume import db db.img --size 1GiB --replicas 3")
	return c, dir
}

func TestOutputOfSnapshots(t *testing.T) {
	testkit.Need(t, "qemu-io")
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	_, dir := startWithVolume(t)
	writeNoise(t, filepath.Join(dir, "change"), 1<<20, 2)
	run(t, dir, `gabion snapshot create db before-upgrade
		qemu-io -f raw -c 'write -s change 0 1M' -c flush "$(gabion attach db | sed -n 1p)"
		gabion detach db
		gabion snapshot create db after-upgrade`)
	showsOutput(ctx, t, "docs/use/snapshots.md", "gabion snapshot list --volume db")
}

func TestOutputOfRecoveryStatus(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	c, dir := startWithVolume(t)
	c.AwaitVoters(t)
	for _, s := range c.Servers {
		s.Kill()
	}
	first, second := c.Servers[0], c.Servers[1]
	run(t, dir, fmt.Sprintf("gabion metadata recover --data %s/data --yes n1; mv %s/data/raft{,.old}", first.Dir, second.Dir))
	testkit.Check(t, first.Start(ctx))
	testkit.Check(t, second.Start(ctx))
	showsOutput(ctx, t, "docs/recovery.md", "gabion recovery status")
}

// TestRetentionExample applies the page's rules to its example. TestRetentionOverTwoYears, in
// server/backup/schedule, holds the product to the same rules.
func TestRetentionExample(t *testing.T) {
	_, section, _ := strings.Cut(read(t, "docs/backups/schedules.md"), "\n### Tiers\n")
	section, _, _ = strings.Cut(section, "\n## ")
	const layout = "Mon 2006-01-02 15:04"
	rows := regexp.MustCompile(`(?m)^\| (\w{3} \d{4}-\S+ \S+) \| (.*) \|$`).FindAllStringSubmatch(section, -1)
	if len(rows) == 0 || !strings.Contains(section, "--backup-schedule '0 */12 * * *'") {
		t.Fatal("the page has no example of two backups a day")
	}
	newest := testkit.Must(time.Parse(layout, rows[0][1]))
	reasons := map[string][]string{}
	for _, rule := range []struct {
		flag, name string
		period     func(time.Time) string
	}{
		{"--backup-keep", "newest", time.Time.String},
		{"--backup-keep-daily", "daily", func(at time.Time) string { return at.Format(time.DateOnly) }},
		{"--backup-keep-weekly", "weekly", func(at time.Time) string { return fmt.Sprint(at.AddDate(0, 0, 1).ISOWeek()) }},
		{"--backup-keep-monthly", "monthly", func(at time.Time) string { return at.Format("2006-01") }},
	} {
		given := captures(regexp.MustCompile(rule.flag+` (\d+)`), section)
		if len(given) != 1 {
			t.Fatalf("the example sets %s %d times", rule.flag, len(given))
		}
		keep, seen := testkit.Must(strconv.Atoi(given[0])), map[string]bool{}
		for at := newest; len(seen) < keep; at = at.Add(-12 * time.Hour) {
			if period := rule.period(at); !seen[period] {
				seen[period] = true
				reasons[at.Format(layout)] = append(reasons[at.Format(layout)], fmt.Sprint(rule.name, " ", len(seen)))
			}
		}
	}
	for _, row := range rows {
		if want := strings.Join(reasons[row[1]], ", "); row[2] != want {
			t.Errorf("the page keeps %s as %q, and its rules as %q", row[1], row[2], want)
		}
		delete(reasons, row[1])
	}
	if len(reasons) > 0 {
		t.Errorf("the rules also keep %v", reasons)
	}
}
