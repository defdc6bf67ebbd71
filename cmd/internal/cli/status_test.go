package cli

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// H78: status must also work, and name the problem, when no leader can confirm a read.
func TestStatusWithoutLeader(t *testing.T) {
	dir, ports := newServerDir(t)
	r := start(t, dir, ports)
	defer r.stop(t)
	if got := r.gabion(t, "status"); !strings.Contains(got, "All is well") || !strings.Contains(got, "1 of 1 up") || !strings.Contains(got, "1 of 1 online") {
		t.Errorf("of a new server:\n%s", got)
	}
	testkit.Check(t, r.Faults.Arm(fault.Rule{Point: "metadata.read", Error: "unavailable"}))
	if got := r.gabion(t, "status"); !strings.Contains(got, "No leader confirms") || strings.Contains(got, "is down") ||
		!says(got, "nodes 1, state unknown", "disks 1, state unknown", "space unknown") {
		t.Errorf("of a server that cannot read:\n%s", got)
	}
}

func TestTopRefusals(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"--limit 501": "between 1 and 500", "--limit -1": "between 1 and 500", "--interval 0s": "at least 100ms",
		"--count -1": "must be positive", "--sort name": "iops or throughput or latency", "--once --count 2": "count once",
	} {
		if code, _, errs := new(fakeService).gabion(t, append([]string{"top"}, strings.Fields(line)...)...); code != 2 || !strings.Contains(errs, want) {
			t.Errorf("top %s: exit code %d, %q; want 2 and %q", line, code, errs, want)
		}
	}
	if code, _, errs := new(fakeService).gabion(t, "top"); code != 1 || !strings.Contains(errs, "older release") {
		t.Errorf("with a server that lacks the call: exit code %d, %q", code, errs)
	}
}
