package storagenode

import (
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOnlyVolumesWithChecksumsAreRepairable(t *testing.T) {
	for _, on := range []bool{true, false} {
		if got := repairable(&metapb.Volume{Policy: &metapb.Policy{Checksums: &on}}); got != on {
			t.Errorf("checksums are %t, and repairable is %t", on, got)
		}
	}
}
