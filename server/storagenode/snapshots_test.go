package storagenode

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOnlyVolumesWithChecksumsAreRepairable(t *testing.T) {
	state := metadata.New()
	testkit.Check(t, state.Apply(1, &metapb.Command{
		Level: metadata.LevelChecksums,
		Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
			ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
		}},
	}).Err)
	for _, on := range []bool{true, false} {
		if got := repairable(state.View(), &metapb.Volume{Policy: &metapb.Policy{Checksums: &on}}); got != on {
			t.Errorf("checksums are %t, and repairable is %t", on, got)
		}
	}
}
