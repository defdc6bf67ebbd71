package doctor

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

func TestRmapbtWarningEndsWithItsRemedy(t *testing.T) {
	t.Parallel()
	check := func(fs string, options ...string) Finding {
		_, disk := loopdisk.MountTemp(t, fs, options...)
		all := testkit.Must(runAll(t.Context(), serverChecks(t.Context(), "", []string{disk}), checkTimeout))
		if n := slices.IndexFunc(all, func(f Finding) bool { return f.Check == "rmapbt" }); n >= 0 {
			return all[n]
		}
		return Finding{}
	}
	warning := check("xfs", "-m", "rmapbt=1")
	command := regexp.MustCompile("mkfs.xfs [^`]+").FindString(warning.Remedy)
	if warning.Status != Warning || command == "" {
		t.Fatalf("%+v", warning)
	}
	if f := check("xfs", strings.Fields(command)[1:]...); f.Status != OK {
		t.Errorf("after %s: %+v", command, f)
	}
	if manual := testkit.Must(os.ReadFile("../../../docs/install/machines.md")); !strings.Contains(string(manual), command) {
		t.Errorf("the manual lacks %q", command)
	}
	if f := check("ext4"); f != (Finding{}) {
		t.Errorf("ext4: %+v", f)
	}
}
