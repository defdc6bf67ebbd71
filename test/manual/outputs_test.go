package manual

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/test/internal/rig"
)

const outputsPage = "docs/operate/monitoring.md"

// firstOutput returns what the page shows under the first prompt with a command.
func firstOutput(t *testing.T, command string) string {
	t.Helper()
	prompt := "$ " + command + "\n"
	_, output, _ := strings.Cut(blockWith(t, outputsPage, prompt), prompt)
	output, _, _ = strings.Cut(output, "\n$ ")
	return output
}

func headings(table string) []string {
	first, _, _ := strings.Cut(table, "\n")
	return strings.Fields(first)
}

// labels returns the first column of an output, without repetitions. A page may write those as "...".
func labels(output string) (all []string) {
	for line := range strings.Lines(output) {
		if label, _, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "  "); label != "" && label != "..." {
			all = append(all, label)
		}
	}
	return slices.Compact(all)
}

func TestOutputsOfTheMainCommands(t *testing.T) {
	installPrograms(t)
	dir, spec := t.TempDir(), rig.Spec{}
	spec.Binary, _ = binary() // installPrograms has checked it
	spec.Disks = rig.XFS(1 << 30)
	c := rig.Start(t, spec)
	c.AwaitVoters(t)
	t.Setenv("GABION_SERVER", c.Servers[0].MetadataAddress())
	t.Setenv("XDG_CONFIG_HOME", filepath.Join(dir, "config"))
	const write = `qemu-img convert -n -f raw -O raw x.raw "$(gabion attach db --node host-a | head -n 1)"` + "\n"
	// The servers report space and latencies some seconds after a write.
	const reported = `gabion volume show db >shown && grep -q ^space shown && grep -q ^latency shown`
	run(t, dir, "gabion volume create db --size 64MiB; head -c 1M /dev/urandom >x.raw\n"+write+"gabion volume scrub db\n"+
		until(write+reported+" && gabion status --check"))

	for command, names := range map[string]func(string) []string{
		"gabion status": labels, "gabion volume show db": labels,
		"gabion volume list": headings, "gabion disk list": headings, "gabion node list": headings,
	} {
		if got, shown := names(run(t, dir, command)), names(firstOutput(t, command)); !slices.Equal(got, shown) {
			t.Errorf("%s prints %q, but %s shows %q", command, got, outputsPage, shown)
		}
	}
}
