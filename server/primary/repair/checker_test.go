package repair

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// A failed step reports a block as accepted only if its replica has taken the verdict. A retry does not
// find that block again.
func TestAFailedStepReportsOnlyWhatItAccepted(t *testing.T) {
	for _, c := range []struct {
		name           string
		batch, replica int // the call that fails
		accepted       bool
	}{
		{"the winner's verdict", 0, 0, false},
		{"another replica's verdict", 0, 1, true},
		{"the read of the winner", 1, 0, true},
	} {
		replicas := []*core.Replica{{}, {}}
		for n, rep := range replicas {
			rep.Disk = block.DiskID{UUID: block.UUID{byte(n + 1)}}
		}
		check := core.Check{Length: 2 * checkBlock, Sequence: 1, Sources: replicas, Targets: replicas, Preferred: true}
		k := NewChecker(check, 1, 0, make([]byte, block.MaxFill))
		k.Next()
		k.found[0][0], k.found[1][0] = block.Inspected{Condition: block.Suspect, Hash: 1, Sum: 1}, block.Inspected{Condition: block.Suspect, Hash: 2, Sum: 2}
		k.found[0][1], k.found[1][1] = block.Inspected{Condition: block.Good, Hash: 3}, block.Inspected{Condition: block.Plausible, Hash: 3}
		for range c.batch {
			k.Next()
		}
		k.Failed(k.Next()[c.replica], block.ErrUnavailable)
		k.Next()
		accepted := false
		for _, f := range k.Result().Findings {
			accepted = accepted || f.Type == core.EventBlocksUnverified
		}
		if accepted != c.accepted {
			t.Errorf("%s fails: %+v", c.name, k.Result().Findings)
		}
	}
}
