package cli

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/server/fault"
)

// H78: what is wrong may be that nobody can answer for the cell; the status says that, too.
func TestStatusWithoutLeader(t *testing.T) {
	dir, ports := newSite(t)
	r := start(t, dir, ports)
	defer r.stop(t)
	if got := r.gabion(t, "status"); !strings.Contains(got, "All is well") || !strings.Contains(got, "1 of 1 up") || !strings.Contains(got, "1 of 1 online") {
		t.Errorf("of a new server:\n%s", got)
	}
	if err := r.Faults.Arm(fault.Rule{Point: "metadata.read", Error: "unavailable"}); err != nil {
		t.Fatal(err)
	}
	if got := r.gabion(t, "status"); !strings.Contains(got, "No leader confirms") || strings.Contains(got, "is down") {
		t.Errorf("of a server that cannot read:\n%s", got)
	}
}
