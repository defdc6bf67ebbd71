package service

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDisksAreNamedInErrors(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	err := metapb.FromStatus(nameDisksInStatus(w.service.store.view(), metapb.ToStatus(fmt.Errorf("%w: disk %s", block.ErrNoSpace, d[0].Id))))
	if !errors.Is(err, block.ErrNoSpace) || !strings.HasSuffix(err.Error(), "disk n1:/disk1 (d0010000)") {
		t.Errorf("the error is %v", err)
	}
}

// A report that has a volume's id belongs to that volume, whatever its object says.
func TestReportsAreJoinedByID(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	vol := w.create("v", gib)
	report := condition(metapb.Condition_ERROR, "another wording", "Writes wait for disk "+d[0].Id+".", "Add a disk.")
	report.VolumeId = vol.Id
	w.complain("n1", report)
	says(t, w.volume("v").Conditions, "another wording", "disk n1:/disk1 (d0010000)")
	w.wantCauses("VolumeBlocked 1/1")
}
